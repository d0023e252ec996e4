"""How many CPUs and how much memory a process may use, where Linux, a container or the user limits it."""

import os
from pathlib import Path

import numpy as np
import pytest
from systems import needs_unix

import cqs
from cqs import machine


@pytest.mark.parametrize(
    ("files", "threads", "expected"),
    [
        ({}, None, 8),
        ({}, "3", 3),
        ({}, "3,2", 3),
        ({}, "99", 8),
        ({}, "all", 8),
        ({"cpu.max": "max 100000\n"}, None, 8),
        ({"cpu.max": "250000 100000\n"}, None, 3),
        ({"cpu.max": "50000 100000\n"}, "2", 1),
        ({"cpu/cpu.cfs_quota_us": "-1\n", "cpu/cpu.cfs_period_us": "100000\n"}, None, 8),
        ({"cpu/cpu.cfs_quota_us": "200000\n", "cpu/cpu.cfs_period_us": "100000\n"}, None, 2),
        (
            {"own": "0::/a/b\n", "a/cpu.max": "300000 100000\n", "a/b/cpu.max": "max 100000\n"},
            None,
            3,
        ),
        (
            {"own": "4:cpuacct,cpu:/a\n", "cpu/a/cpu.cfs_quota_us": "200000\n", "cpu/a/cpu.cfs_period_us": "100000\n"},
            None,
            2,
        ),
        pytest.param({"own": "0::/a\fb\n\n", "a\fb/cpu.max": "300000 100000\n"}, None, 3, marks=needs_unix),
    ],
)
def test_a_process_uses_no_more_cpus_than_it_may(
    files: dict[str, str], threads: str | None, expected: int, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    for name, text in files.items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(text)
    monkeypatch.setattr(os, "sched_getaffinity", lambda pid: set(range(8)), raising=False)
    monkeypatch.setattr(machine, "_GROUPS", tmp_path)
    monkeypatch.setattr(machine, "_OWN", tmp_path / "own")
    if threads is None:
        monkeypatch.delenv("OMP_NUM_THREADS", raising=False)
    else:
        monkeypatch.setenv("OMP_NUM_THREADS", threads)
    machine._wanted.cache_clear()
    machine._quotas.cache_clear()
    try:
        assert machine.available_cpus() == expected
    finally:
        machine._wanted.cache_clear()
        machine._quotas.cache_clear()


@pytest.mark.parametrize(
    ("files", "expected"),
    [
        ({}, 8 << 30),
        ({"memory.max": "max\n"}, 8 << 30),
        ({"memory.max": f"{3 << 30}\n"}, 3 << 30),
        ({"memory/memory.limit_in_bytes": f"{(1 << 63) - 4096}\n"}, 8 << 30),
        ({"own": "0::/slurm/job_1/step_0\n", "slurm/job_1/memory.max": f"{2 << 30}\n"}, 2 << 30),
        ({"own": "4:memory:/slurm/job_1\n0::/\n", "memory/slurm/job_1/memory.limit_in_bytes": f"{2 << 30}\n"}, 2 << 30),
        ({"own": "0::/../elsewhere\n"}, 8 << 30),
    ],
)
def test_the_memory_of_a_container_or_job_counts(
    files: dict[str, str], expected: int, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    for name, text in files.items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(text)
    monkeypatch.setattr(os, "sysconf", {"SC_PAGE_SIZE": 4096, "SC_PHYS_PAGES": 2 << 20}.__getitem__, raising=False)
    monkeypatch.setattr(machine, "_GROUPS", tmp_path)
    monkeypatch.setattr(machine, "_OWN", tmp_path / "own")
    machine.total_memory.cache_clear()
    try:
        assert machine.total_memory() == expected
    finally:
        machine.total_memory.cache_clear()


def test_tensors_are_computed_by_as_many_threads_as_pytorch_has(monkeypatch: pytest.MonkeyPatch) -> None:
    torch = pytest.importorskip("torch")
    monkeypatch.setattr(os, "sched_getaffinity", lambda pid: set(range(4)), raising=False)
    monkeypatch.setattr(machine, "_quotas", list)
    monkeypatch.setattr(machine, "_wanted", lambda: [1])  # OMP_NUM_THREADS, which torchrun sets
    x = np.ones((2, 50, 4), np.float32)
    before = torch.get_num_threads()
    try:
        for wanted, expected in ((1, 1), (3, 3), (9, 4)):
            torch.set_num_threads(wanted)
            assert cqs.plan(*[torch.from_numpy(x)] * 3).setting.threads == expected
            assert cqs.plan(x, x, x).setting.threads == 1
            decoding = [torch.ones(shape) for shape in ((1, 1, 64), (1, 400_000, 64), (1, 400_000, 64))]
            assert cqs.plan(*decoding).workers == min(expected, 3)  # each takes a few milliseconds
    finally:
        torch.set_num_threads(before)
