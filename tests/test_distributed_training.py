"""Models that PyTorch trains on several processes get the same gradients with cqs as with PyTorch's attention."""

import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from systems import IS_WINDOWS

import cqs.autograd
from cqs.errors import BackendError, OptionError
from cqs.masks import Predicate

torch = pytest.importorskip("torch")

_RANK = """
import sys
import torch
from torch import distributed, nn
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard
from torch.nn.parallel import DistributedDataParallel
from torch.utils.checkpoint import checkpoint
from cqs.autograd import attention


class Layer(nn.Module):
    def __init__(self, attend, is_reentrant):
        super().__init__()
        self.attend, self.is_reentrant, self.projection = attend, is_reentrant, nn.Linear(16, 48)
        self.bias = nn.Parameter(torch.randn(2, 40, 40))

    def forward(self, x):
        q, k, v = self.projection(x).unflatten(-1, (3, 2, 8)).permute(2, 0, 3, 1, 4)
        return checkpoint(self.attend, q, k, v, self.bias, use_reentrant=self.is_reentrant).square().mean()


def by_torch(q, k, v, bias):
    return nn.functional.scaled_dot_product_attention(q, k, v, bias + torch.full((40, 40), -torch.inf).triu(1))


def by_cqs(q, k, v, bias):
    return attention(q, k, v, bias=bias, is_causal=True)


def layer(attend, is_reentrant=False):
    torch.manual_seed(0)
    return Layer(attend, is_reentrant)


rank, store = int(sys.argv[1]), sys.argv[2]
distributed.init_process_group("gloo", init_method=f"file://{store}", rank=rank, world_size=2)
batches = torch.randn(2, 3, 40, 16, generator=torch.Generator().manual_seed(1))
alone = layer(by_torch)
(sum(map(alone, batches)) / 2).backward()
for name in ("replicated", "sharded"):
    own = layer(by_cqs, is_reentrant=name == "replicated")
    if name == "replicated":
        model = DistributedDataParallel(own)
    else:
        model = fully_shard(own, mesh=init_device_mesh("cpu", (2,)), reshard_after_forward=True)
    model(batches[rank]).backward()
    for found, expected in zip(own.parameters(), alone.parameters(), strict=True):
        gradient = found.grad if name == "replicated" else found.grad.full_tensor()
        torch.testing.assert_close(gradient, expected.grad)
    print(name, "equal")
distributed.destroy_process_group()
"""


@pytest.mark.lengthy
@pytest.mark.skipif(IS_WINDOWS, reason="uses a file that both processes open")
def test_gradients_of_two_processes_are_those_of_one(tmp_path: Path) -> None:
    command = [sys.executable, "-c", _RANK]
    ranks = [
        subprocess.Popen([*command, str(rank), str(tmp_path / "store")], stdout=-1, stderr=-1, text=True)
        for rank in range(2)
    ]
    for process in ranks:
        out, err = process.communicate(timeout=300)
        assert out == "replicated equal\nsharded equal\n", err


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16], ids=str)
def test_parameters_may_be_freed_and_gathered_again_between_the_passes(dtype: object) -> None:
    shapes = {"q": (2, 9, 4), "k": (2, 9, 4), "v": (2, 9, 4), "bias": (9, 9), "sink_logits": (2,)}
    given = {name: torch.randn(shape, dtype=dtype, requires_grad=True) for name, shape in shapes.items()}
    copies = {name: x.detach().clone().requires_grad_() for name, x in given.items()}
    loss = cqs.autograd.attention(**given).square().sum()
    for name, x in given.items():
        x.untyped_storage().resize_(0).resize_(x.nbytes)
        x.data.copy_(copies[name])
    (loss + cqs.autograd.attention(**copies).square().sum()).backward()
    for name, x in given.items():
        assert torch.equal(x.grad, copies[name].grad)
        x.untyped_storage().resize_(0)


def test_a_parameter_that_is_still_freed_is_refused() -> None:
    x, bias = torch.randn(2, 9, 4), torch.randn(9, 9, requires_grad=True)
    loss = cqs.autograd.attention(x, x, x, bias=bias).sum()
    bias.untyped_storage().resize_(0)
    with pytest.raises(BackendError, match=r"`bias` must .* its memory was freed"):
        loss.backward()


@pytest.fixture
def mesh() -> Iterator[Any]:
    """A group of this process alone."""
    if IS_WINDOWS or not torch.distributed.is_available():
        pytest.skip("needs a group of processes")
    from torch.distributed.device_mesh import init_device_mesh

    torch.distributed.init_process_group("gloo", store=torch.distributed.HashStore(), rank=0, world_size=1)
    yield init_device_mesh("cpu", (1,))
    torch.distributed.destroy_process_group()


@pytest.mark.parametrize("name", ["q", "k", "v", "bias", "sink_logits", "mask"])
def test_a_distributed_tensor_is_refused_with_what_to_give(mesh: Any, name: str) -> None:
    from torch.distributed.tensor import distribute_tensor

    x = torch.randn(2, 9, 4)
    given = {"q": x, "k": x, "v": x, "bias": torch.randn(9, 9), "sink_logits": torch.randn(2)}
    given["mask"] = given["bias"] > 0
    given[name] = distribute_tensor(given[name], mesh)
    torch.compiler.reset()
    for attend in (cqs.attention, cqs.autograd.attention, torch.compile(cqs.autograd.attention, backend="eager")):
        with pytest.raises(BackendError, match=rf"`DTensor`.*`{name}.to_local\(\)`.*`{name}.full_tensor\(\)`"):
            attend(**given)


class Distances(torch.nn.Module):  # type: ignore[name-defined, misc]
    def __init__(self, name: str) -> None:
        super().__init__()
        self.name, self.table = name, torch.nn.Embedding(18, 2)

    def forward(self, x: Any) -> Any:
        functions: dict[str, Any] = {
            "score_mod": lambda score, b, h, i, j: score + self.table(i - j + 9)[..., h],
            "mask": Predicate(lambda b, h, i, j: self.table(i - j + 9)[..., h] > 0),
        }
        return cqs.autograd.attention(x, x, x, **{self.name: functions[self.name]})


@pytest.mark.parametrize("has_gradients", [True, False])
@pytest.mark.parametrize("name", ["score_mod", "mask"])
def test_a_function_must_not_call_a_module_that_is_sharded_alone(mesh: Any, name: str, has_gradients: bool) -> None:
    from torch.distributed.fsdp import fully_shard

    layer = Distances(name)
    fully_shard(layer.table, mesh=mesh)
    fully_shard(layer, mesh=mesh)
    with torch.set_grad_enabled(has_gradients), pytest.raises(OptionError, match=rf"`{name}` .* `fully_shard` of its"):
        layer(torch.randn(2, 9, 4))
    layer.table(torch.arange(3))  # which others may still call


@pytest.mark.filterwarnings("ignore:.*(FSDP|FullyShardedDataParallel)")  # about a group of one process
@pytest.mark.parametrize("name", ["score_mod", "mask"])
def test_a_function_must_not_call_a_module_in_a_sharding_wrapper_of_its_own(mesh: Any, name: str) -> None:
    from torch.distributed.fsdp import FullyShardedDataParallel

    layer = Distances(name)
    layer.table = FullyShardedDataParallel(layer.table, device_id=torch.device("cpu"))
    with pytest.raises(OptionError, match=rf"`{name}` must not call .* its own `FullyShardedDataParallel`"):
        FullyShardedDataParallel(layer, device_id=torch.device("cpu"))(torch.randn(2, 9, 4))


def test_a_function_may_call_a_part_of_a_sharded_layer(mesh: Any) -> None:
    from torch.distributed.fsdp import fully_shard

    layer, x = Distances("score_mod"), torch.randn(2, 9, 4)
    (expected,) = torch.autograd.grad(layer(x).square().sum(), layer.table.weight)
    fully_shard(layer, mesh=mesh, reshard_after_forward=True)(x).square().sum().backward()
    torch.testing.assert_close(layer.table.weight.grad.full_tensor(), expected)
