"""Replacing fields of a named tuple in compiled code. Numba has no `_replace`."""

from numba import types
from numba.extending import lower_builtin, type_callable

__all__ = ["replacing"]


def replacing(*names):
    """Return a function of a named tuple, and a tuple of new values for these fields. The fields keep their types."""

    def replaced(named, values):
        return named._replace(**{name: type(getattr(named, name))(x) for name, x in zip(names, values, strict=True)})

    type_callable(replaced)(lambda _: lambda named, values: named if len(values) == len(names) else None)

    @lower_builtin(replaced, types.BaseNamedTuple, types.BaseTuple)
    def generate(context, builder, signature, arguments):
        (named, values), (kind, kinds) = arguments, signature.args
        for n, field in enumerate(map(kind.fields.index, names)):
            value = context.cast(builder, builder.extract_value(values, n), kinds[n], kind[field])
            named = builder.insert_value(named, value, field)
        return named

    return replaced
