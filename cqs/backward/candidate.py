"""What the plans of all passes that sum gradients have in common: those of gradients, and of their tangents."""

from collections.abc import Callable, Mapping
from dataclasses import dataclass, replace
from functools import partial
from math import prod

from cqs.backward.bias import BiasShape
from cqs.backward.gradients import BOTH, Wanted
from cqs.problem import DTYPES, AttentionProblem
from cqs.schedule import Grain, Plan, Scheduler
from cqs.schedule.call_shape import CallShape
from cqs.schedule.layout import cuts_only_keys
from cqs.schedule.settings import largest_block
from cqs.schedule.sizes import TaskSizes
from cqs.second_pass.budget import fastest_within, plan_without_budget
from cqs.second_pass.candidate import PassCandidate
from cqs.sources import Input

__all__ = ["GradientCandidate", "plan_gradients"]


@dataclass(frozen=True, slots=True)
class GradientCandidate(PassCandidate):
    """One way to run a pass that sums gradients. See `PassCandidate` for the other parameters.

    Parameters
    ----------
    bias : BiasShape, optional
        Shape of the bias, if its gradient is requested.
    wanted : Wanted
        Whether the gradients of keys and values are.
    """

    bias: BiasShape | None = None
    wanted: Wanted = BOTH

    @property
    def _head_parts(self) -> int:
        """Number of key heads of a task that are computed independently. Those that share a bias are one part."""
        n_entries, kv_heads = largest_block(self.problem, self.grain)
        *batch, H = self.problem.lse_shape[:-1] if self.bias is None else self.bias.lead
        return max(min(n_entries, prod(batch)) * min(kv_heads, H), 1)

    @property
    def _moved_bytes(self) -> int:
        """Bytes that all tasks read and return."""
        p, sizes = self.problem, self.sizes
        numbers = self.workers * p.input_bytes(sizes.query_rows, sizes.key_tokens) // p.itemsize
        if self.bias is not None and self.bias.is_relative:  # each task returns whole tables
            numbers += self.workers * prod(self.bias.whole)
        return 3 * numbers * 4

    def _sums_bytes(self, *, of_inputs: bool) -> int:
        """Return the bytes of the gradient of the bias, and of those of q, k and v if asked, with their sums."""
        p, a = self.problem, DTYPES[self.problem.accumulator_dtype].itemsize
        n_bytes = self.wanted.n_numbers(p, p.n_queries, p.n_keys) * p.itemsize * of_inputs
        if p.itemsize != a and n_bytes:  # see `GradientAdder`
            are_final = self.local is None and cuts_only_keys(p, self.strategy, self.workers, self.grain.row_groups)
            summed = p.input_bytes(p.n_queries, 0) if are_final else n_bytes
            n_bytes += summed // prod(largest_block(p, Grain())) * prod(largest_block(p, self.grain)) * a // p.itemsize
        if self.bias is not None:
            n_bytes += self.bias.new_bytes(a)
        return n_bytes

    def _bias_numbers(self, call: CallShape, sizes: TaskSizes) -> tuple[int, int]:
        """Bound the numbers for the gradient of the bias: in the result of a task, and in the buffers of a thread."""
        if self.bias is None:
            return 0, 0
        strips = 2 * self.n_runs**2 if self.strategy == "cqs" else 1  # at most, as work is balanced
        of_task = call, strips, sizes.query_rows, sizes.key_tokens
        return self.bias.most_of_task(*of_task), self.bias.most_beside(*of_task)


def plan_gradients(
    make: Callable[..., GradientCandidate],
    problem: AttentionProblem,
    scheduler: Scheduler,
    read: Mapping[str, Input],
    bias: BiasShape | None,
) -> Plan:
    """Return the plan, with or without a budget; see `fastest_within` and `GradientCandidate` for the arguments."""
    make = partial(make, bias=bias)
    if scheduler.memory is not None:
        return fastest_within(make, problem, scheduler, read).plan()
    if bias is not None:  # each block of heads would return all of a bias that they share, and a strategy makes none
        scheduler = replace(scheduler, strategy=scheduler.strategies_for(problem)[0])
    return plan_without_budget(make, problem, scheduler, read)
