"""Arrays of JAX on meshes of devices."""

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

from cqs.types import Array

__all__ = ["axes_of", "outside_of_tracing", "sharded_like", "varying", "varying_alike"]


@contextmanager
def outside_of_tracing() -> Iterator[None]:
    """Let functions of JAX compute at once, and on one device, also inside `jax.jit` and `jax.shard_map`."""
    import jax

    with jax.sharding.use_abstract_mesh(jax.sharding.AbstractMesh((), ())), jax.ensure_compile_time_eval():
        yield


def varying_alike(arrays: Any) -> Any:
    """Mark arrays as varying over all mesh axes that any of them varies over, inside `jax.shard_map`.

    JAX then adds up the gradients of an array that is the same on several devices.
    """
    import jax

    axes = axes_of(arrays)
    return jax.tree.map(lambda x: varying(x, axes - axes_of(x)), arrays) if axes else arrays


def axes_of(arrays: Any) -> frozenset[str]:
    """Return the mesh axes of `jax.shard_map` over which any of the arrays varies."""
    import jax

    kinds = [jax.typeof(x) for x in jax.tree.leaves(arrays)]
    types = [getattr(kind, "manual_axis_type", None) for kind in kinds]  # since JAX 0.10; before, `vma` of the type
    return frozenset().union(
        *(t.varying if t else getattr(kind, "vma", ()) for t, kind in zip(types, kinds, strict=True))
    )


def varying(x: Array, axes: frozenset[str]) -> Array:
    """Mark an array as varying over mesh axes."""
    import jax

    if not axes:
        return x
    cast = getattr(jax.lax, "pcast", None)
    return cast(x, tuple(axes), to="varying") if cast else jax.lax.pvary(x, tuple(axes))


def sharded_like(x: Array, like: Array, stop: int | None = None) -> Array:
    """Divide an array like the axes `[:stop]` of another, on a mesh whose shardings are part of the types."""
    import jax

    sharding = jax.typeof(like).sharding if hasattr(jax, "reshard") else None
    if sharding is None or not sharding.mesh.explicit_axes:
        return x
    return jax.reshard(x, sharding.update(spec=jax.sharding.PartitionSpec(*tuple(sharding.spec)[:stop])))
