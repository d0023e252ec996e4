"""The operators of masks: `&`, `|` and `~`, also with an array or a tensor on either side."""

from typing import TYPE_CHECKING, Any, NoReturn

from cqs.errors import OptionError

if TYPE_CHECKING:
    from cqs.masks.algebra import And, Or
    from cqs.masks.complement import Not

__all__ = ["Combinable"]

# the names that PyTorch has for the operators, in plain calls, when it compiles, and when it exports
_AND = "__and__", "__iand__", "bitwise_and", "and_", "iand"
_OR = "__or__", "__ior__", "bitwise_or", "or_", "ior"
_REFLECTED = "bitwise_and", "bitwise_or"  # which get the tensor of `mask & tensor` first


class Combinable:
    """Base class of `Mask`. Combinations are masks themselves, so they are imported when they are needed."""

    __array_ufunc__ = None  # so that `array & mask` calls `__rand__`

    def __and__(self: Any, other: Any) -> "And":
        from cqs.masks.algebra import And

        return And(self, other)

    def __rand__(self: Any, other: Any) -> "And":
        from cqs.masks.algebra import And

        return And(other, self)

    def __or__(self: Any, other: Any) -> "Or":
        from cqs.masks.algebra import Or

        return Or(self, other)

    def __ror__(self: Any, other: Any) -> "Or":
        from cqs.masks.algebra import Or

        return Or(other, self)

    @classmethod
    def __torch_function__(cls, function: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        """Combine with a tensor. Otherwise `torch.compile` would take `mask & tensor` for an operation of its own."""
        import torch

        from cqs.masks.algebra import And, Or

        name = getattr(function, "__name__", "")
        if name in _AND or name in _OR:
            return (And if name in _AND else Or)(*(args[::-1] if name in _REFLECTED else args))
        with torch._C.DisableTorchFunctionSubclass():  # functions such as checkpoints only pass a mask on
            return function(*args, **(kwargs or {}))

    def __invert__(self: Any) -> "Not":
        from cqs.masks.complement import Not

        return Not(self)

    def __bool__(self) -> NoReturn:
        rule = "not be taken for true or false, as `and`, `or`, `not` and `if` do"
        raise OptionError.of("mask", rule, str(self), "combine masks by &, | and ~")
