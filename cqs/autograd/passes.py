"""The passes on tensors: forward, backward, and for tangents. Autograd functions and operators are made of them."""

from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from functools import partial
from hashlib import sha256
from typing import Any

import cqs.api
import cqs.tangents
from cqs.autograd.layout import write_by_tokens
from cqs.backend.arrays import is_tensor, plain_arithmetic
from cqs.backend.dlpack import borrowed
from cqs.backward import attention_backward
from cqs.backward.sink_logits import counts_as_complete, sink_logits_backward
from cqs.engines import as_engine
from cqs.functions.trials import pass_on_interrupt
from cqs.graphs import hidden_from_checkpoints
from cqs.masks import Mask, Random, is_json
from cqs.masks.random_pairs import RandomOfCalls
from cqs.masks.samples import parts_of_caller, sample_of, some_pairs
from cqs.problem import AttentionProblem
from cqs.scores import Relative, Scores, numbers_of, with_numbers
from cqs.scores.score_mod import leaves_of, made_up
from cqs.second_pass.lse_rounding import is_coarse, rounding_errors
from cqs.tangents import Direction, OutputTangents, Point
from cqs.types import Array

__all__ = [
    "Changing",
    "Dropout",
    "answers_of_some",
    "backward",
    "forward",
    "gradient_tangents",
    "output_tangents",
    "rest_of",
]

_SALT = 2**64  # so that dropout is independent of a `Random` mask with the same seed


@dataclass(frozen=True, slots=True)
class Changing:
    """What is given beside q, k and v, and may consist of tensors.

    Parameters
    ----------
    mask, sink_logits
        As in `cqs.attention`.
    bias : object
        Bias as in `cqs.attention`, or the table of a `Relative`.
    is_relative : bool
        Whether that is such a table.
    """

    mask: Any
    sink_logits: Array | None
    bias: Any
    is_relative: bool

    def options(self) -> dict[str, Any]:
        """Return these as options of `cqs.attention`, without the history of their gradients."""
        fields: tuple[Any, ...] = self.mask, self.sink_logits, self.bias
        mask, sinks, bias = (x.detach() if is_tensor(x) else x for x in fields)
        return {"mask": mask, "sink_logits": sinks, "bias": Relative(bias) if self.is_relative else bias}


@dataclass(frozen=True, slots=True)
class Dropout:
    """The pairs of one of the two calls in `cqs.autograd.dropout`.

    Parameters
    ----------
    probability : float
        Probability that a weight is dropped.
    shows_kept : bool
        Whether the call sees the pairs that are kept, or the others.
    """

    probability: float
    shows_kept: bool

    def applied(
        self, seed: Any, q: Array, k: Array, changing: Changing, options: dict[str, Any], n_mapped: int = 0
    ) -> tuple[Changing, dict[str, Any]]:
        """Return the arguments of a pass that sees only these pairs.

        The first `n_mapped` batch axes are those of `torch.vmap`. A `seed` that is a tensor has them, too.
        """
        own = AttentionProblem.of(q, k, k, mask=changing.mask, is_causal=options["is_causal"]).mask
        seeds = tuple(x + _SALT for x in (seed.flatten().tolist() if is_tensor(seed) else [seed]))
        kept = 1 - self.probability
        random = RandomOfCalls(kept, n_axes=n_mapped, seeds=seeds) if n_mapped else Random(kept, seeds[0])
        shown = random if self.shows_kept else ~random
        return replace(changing, mask=shown if own.hides_nothing else own & shown), options | {"is_causal": False}


def forward(
    q: Array, k: Array, v: Array, changing: Changing, options: dict[str, Any], by_tokens: bool = False
) -> tuple[Array, Array]:
    """Return output and log-sum-exp. For 16-bit tensors both are float32, as the backward pass needs them."""
    import torch

    q, k, v = (x.detach() for x in (q, k, v))
    is_narrow, shape = q.dtype in (torch.float16, torch.bfloat16), (*q.shape[:-1], v.shape[-1])
    if by_tokens:
        attend = partial(write_by_tokens, dtype=torch.float32 if is_narrow else q.dtype)
    else:
        wide = torch.empty(shape, dtype=torch.float32, device=q.device) if is_narrow else None
        attend = partial(cqs.api.attention, out=wide)
    out_and_lse: tuple[Array, Array] = attend(q, k, v, **options, **changing.options(), return_lse=True)
    return out_and_lse


def backward(
    dout: Array | None,
    dlse: Array | None,
    saved: tuple[Array, ...],
    changing: Changing,
    options: dict[str, Any],
    *,
    asks_dk: bool,
    asks_dv: bool,
    asks_sinks: bool,
    asks_bias: bool,
) -> tuple[Array | None, ...]:
    """Return the gradients of q, k, v, `sink_logits` and bias, and of each tensor that a `score_mod` captures.

    Those of k, v, `sink_logits` and bias are None unless asked for.
    `saved` are q, k, v and the results of `forward`.
    """
    import torch

    q, k, v, out, lse = (x.detach() for x in saved)
    dout, dlse = map(_numbers, (dout, dlse))
    dout = torch.zeros_like(out, dtype=q.dtype) if dout is None else dout.to(q.dtype)
    all_options = options | changing.options()
    sinks = all_options.pop("sink_logits")
    score_mod: Any = all_options["score_mod"]
    if leaves_of(score_mod):  # with leaves of its own, which get the gradients of this pass
        all_options["score_mod"] = score_mod = replace(score_mod, function=score_mod.function.anew())
    of_sinks = None
    if asks_sinks:  # first, while the other gradients take no memory
        of_sinks = sink_logits_backward(dout, out, lse, sinks, dlse, memory=all_options["memory"])
    is_complete = counts_as_complete(sinks)
    gradients: tuple[Array, ...] = attention_backward(
        dout, q, k, v, out, lse, dlse=dlse, is_complete=is_complete, check_weights=False, return_dk=asks_dk,
        return_dv=asks_dv, return_dbias=asks_bias, **all_options,
    )  # fmt: skip
    of_captured = (leaf.grad for leaf in leaves_of(score_mod))
    return (*gradients[:3], of_sinks, gradients[3] if asks_bias else None, *of_captured)


def output_tangents(
    saved: tuple[Array, ...], dot: Direction, changing: Changing, options: dict[str, Any]
) -> tuple[Array, ...]:
    """Do what `cqs.tangents.output_tangents` does. `saved` are q, k, v and the log-sum-exp."""
    with hidden_from_checkpoints():
        point, dot, _, hand_out = _viewed(saved, dot, {}, changing, options)
        return tuple(map(hand_out, cqs.tangents.output_tangents(point, dot)))


def gradient_tangents(
    saved: tuple[Array, ...],
    dot: Direction,
    known: OutputTangents,
    dout: Array | None,
    dlse: Array | None,
    changing: Changing,
    options: dict[str, Any],
    **asks: Any,
) -> tuple[Array | None, ...]:
    """Do what `cqs.tangents.gradient_tangents` does. `saved` are q, k, v and the log-sum-exp."""
    with hidden_from_checkpoints():
        dout = known.out.new_zeros(()).expand(known.out.shape) if _numbers(dout) is None else dout
        others = dict(zip(("out_dot", "lse_dot", "output", "total", "dout", "dlse"), (*known, dout, dlse), strict=True))
        point, dot, (*views, dout, dlse), hand_out = _viewed(saved, dot, others, changing, options)
        found = cqs.tangents.gradient_tangents(point, dot, OutputTangents(*views), dout, dlse, **asks)
        return tuple(x if x is None else hand_out(x) for x in found)


def _viewed(
    saved: tuple[Array, ...], dot: Direction, others: dict[str, Any], changing: Changing, options: dict[str, Any]
) -> tuple[Point, Direction, Sequence[Any], Callable[[Array], Array]]:
    """View tensors in main memory as NumPy arrays. Return them, and the function that converts a result back."""
    given: dict[str, Any] = options | changing.options() | {"engine": as_engine(options["engine"], saved[0])}
    del given["score_mod"]
    tensors = dict(zip(("q", "k", "v", "lse"), (x.detach() for x in saved), strict=True))
    tensors |= {"sink_logits": given.pop("sink_logits"), "bias": numbers_of(given["bias"])}
    tensors |= {f"{name}_dot": _numbers(x) for name, x in dot._asdict().items()}
    tensors |= {name: _numbers(x) for name, x in others.items()}
    (q, k, v, lse, sinks, numbers, *rest, _), hand_out = borrowed(by_cupy=False, by_numpy=True, out=None, **tensors)
    point = Point(q, k, v, lse, sinks, **given | {"bias": with_numbers(given["bias"], numbers)})
    return point, Direction(*rest[: len(dot)]), rest[len(dot) :], hand_out


def _numbers(x: Array | None) -> Array | None:
    """Return a gradient or tangent without its history; None if it is one of PyTorch's zeros, which have no memory."""
    return None if x is None or x._is_zerotensor() else x.detach()


def rest_of(lse: Array, q: Array, k: Array, changing: Changing, options: dict[str, Any]) -> Array:
    """Return the rounding errors of log-sum-exps that `forward` returned; 0 where they do not matter."""
    q, k, lse = (x.detach() for x in (q, k, lse))
    if not is_coarse(lse):
        return lse.new_zeros(lse.shape)
    given = options | changing.options()
    problem = AttentionProblem.of(q, k, k, mask=given["mask"], scale=given["scale"])
    names = "workers", "memory", "engine", "softcap", "bias", "score_mod", "sink_logits"
    return rounding_errors(problem, q, k, lse, **{name: given[name] for name in names})


def answers_of_some(mask: Any, score_mod: Any, q: Array, k: Array, v: Array) -> dict[str, str]:
    """Return hashes of what the functions in a mask and a `score_mod` answer for `some_pairs`."""
    has_functions = isinstance(mask, Mask) and (parts_of_caller(mask) or not (mask.has_edges or is_json(mask)))
    if not has_functions and score_mod is None:
        return {}
    problem = AttentionProblem.of(q, k, v, mask=mask)
    heads, T, S = (*problem.batch, problem.n_heads), problem.n_queries, problem.n_keys
    answers = {"mask": sample_of(problem.mask, heads, T, S)} if has_functions else {}
    if score_mod is None or not T or not S:  # without pairs, the function was not tried, and is not called
        return answers
    scores, hasher = Scores(score_mod=score_mod, heads=heads), sha256()
    with plain_arithmetic():  # the same in both passes
        for head, queries, keys in some_pairs(problem.mask, heads, T, S):
            changes: Any = scores.at(head).score_mod
            try:  # large scores show the limit of a clamp; on a GPU, an index that is too large would be fatal
                new = changes(*made_up(q, problem, queries, keys, n_decades=1 if q.is_cuda else 4))
            except Exception as error:  # of any type, from a function that is written for small scores
                pass_on_interrupt(error)
                new = changes(*made_up(q, problem, queries, keys))
            hasher.update(new.double().cpu().numpy().tobytes())
    return answers | {"score_mod": hasher.hexdigest()}
