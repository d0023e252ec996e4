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

    return frozenset().union(*(jax.typeof(x).manual_axis_type.varying for x in jax.tree.leaves(arrays)))


def varying(x: Array, axes: frozenset[str]) -> Array:
    """Mark an array as varying over mesh axes."""
    import jax

    return jax.lax.pcast(x, tuple(axes), to="varying") if axes else x


def sharded_like(x: Array, like: Array, stop: int | None = None) -> Array:
    """Divide an array like the axes `[:stop]` of another, on a mesh whose shardings are part of the types."""
    import jax

    sharding = jax.typeof(like).sharding
    if not sharding.mesh.explicit_axes:
        return x
    return jax.reshard(x, sharding.update(spec=jax.sharding.PartitionSpec(*tuple(sharding.spec)[:stop])))
