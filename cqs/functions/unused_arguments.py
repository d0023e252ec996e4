"""Whether a caller's function uses `b` or `h`. If not, one answer serves all batch entries or heads.

A wrong no would give wrong results, and a wrong yes only takes time. So unknown operations count as a use, and so do
the usual ways to look up a variable by its name.
"""

import dis
import functools
import re
from collections.abc import Iterator
from contextlib import suppress
from types import CodeType, FunctionType, MethodType
from typing import Any

__all__ = ["uses_argument"]

_MOST_DEPTH = 8  # of calls that are followed, which may be recursive
_REFLECTIVE = {"locals", "vars", "eval", "evaluate", "re_evaluate", "exec", "dir", "f_locals"}
_JOINING = {("torch.nn.attention.flex_attention", "mask_mods"), ("transformers.masking_utils", "mask_functions")}
_OTHER_USE = None, 0  # in place of a function that gets the argument, and its position there
_ARGUMENT = "<argument>"  # on the stack, beside names of outer variables, and None for any other value
_PLAIN_LOADS = "LOAD_FAST", "LOAD_FAST_LOAD_FAST", "LOAD_FAST_BORROW", "LOAD_FAST_BORROW_LOAD_FAST_BORROW"
_OPERANDS = {"LOAD_CONST": 0, "LOAD_SMALL_INT": 0, "BINARY_OP": 2, "BINARY_SUBSCR": 2}  # each has one result


def uses_argument(function: Any, position: int, depth: int = _MOST_DEPTH) -> bool:
    """Whether a function may use an argument, other than to pass it to functions that do not.

    >>> def causal(b, h, i, j):
    ...     return j <= i + b
    >>> [uses_argument(lambda b, h, i, j: causal(b, h, i + 5, j), position) for position in (0, 1)]
    [True, False]
    """
    if type(function) is functools.partial and not any(x is functools.Placeholder for x in function.args):
        return uses_argument(function.func, position + len(function.args), depth)
    if type(function) is MethodType:
        return uses_argument(function.__func__, position + 1, depth)
    if type(function) is not FunctionType or function.__code__.co_argcount <= position or depth == 0:
        return True
    return any(uses_argument(*receiver, depth - 1) for receiver in _receivers(function, position))


def _receivers(function: FunctionType, position: int) -> list[tuple[Any, int]]:
    """Return each function that gets an argument, and at which position; or `_OTHER_USE`."""
    code, name = function.__code__, function.__code__.co_varnames[position]
    module = function.__globals__.get("__name__")
    if code.co_name in ("and_mask", "or_mask") and (module, *code.co_freevars) in _JOINING:
        return [(part, position) for part in _outer(function, code.co_freevars[0])]  # they only take the device of `b`
    texts = " ".join(x for x in code.co_consts if isinstance(x, str) and x != function.__doc__)  # formulas of numexpr
    if name in code.co_cellvars or name in re.findall(r"\w+", texts) or _REFLECTIVE & set(code.co_names):
        return [_OTHER_USE]
    return [(callee and _outer(function, callee), n) for callee, n in _uses(code, name)]


def _outer(function: FunctionType, name: str) -> Any:
    """Return a variable of a function's closure or module; None if it has none of this name."""
    cells = dict(zip(function.__code__.co_freevars, function.__closure__ or (), strict=True))
    with suppress(ValueError):  # of an empty cell
        return cells[name].cell_contents if name in cells else function.__globals__.get(name)
    return None


def _uses(code: CodeType, name: str) -> Iterator[tuple[str | None, int]]:
    """Yield the outer variable that is called with an argument, and its position there; None for any other use.

    This follows the top of the interpreter's stack through the few operations of calls like `f(b, h, i + n[b], j)`.
    """
    steps, stack = list(dis.get_instructions(code)), list[str | None]()
    own = {*code.co_cellvars, *(step.argval for step in steps if step.opname in ("STORE_GLOBAL", "STORE_DEREF"))}
    for step in steps:
        variables = (step.argval if isinstance(step.argval, tuple) else (step.argval,)) if "FAST" in step.opname else ()
        n_operands = step.argval + 1 if step.opname == "CALL" else _OPERANDS.get(step.opname)
        if step.is_jump_target:
            yield from _lost(stack)
            stack = []
        if step.opname in _PLAIN_LOADS:
            stack += [_ARGUMENT if variable == name else None for variable in variables]
        elif step.opname in ("LOAD_GLOBAL", "LOAD_DEREF"):
            stack.append(None if step.argval in own else step.argval)
        elif n_operands is not None and n_operands <= len(stack):
            operands = [stack.pop() for _ in range(n_operands)][::-1]
            callee = operands[0] if step.opname == "CALL" and operands[0] != _ARGUMENT else None
            yield from ((callee, n) for n, x in enumerate(operands, -1) if x == _ARGUMENT)
            stack.append(None)
        elif step.opname not in ("PUSH_NULL", "PRECALL"):
            yield from _lost([_ARGUMENT] if name in variables else stack)
            stack = []


def _lost(stack: list[str | None]) -> list[tuple[None, int]]:
    """Return an unknown use if the argument is on a stack that cannot be followed any further."""
    return [_OTHER_USE] if _ARGUMENT in stack else []
