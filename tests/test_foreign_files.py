"""Files that other programs or people have made or damaged are never misread, and never removed."""

import json
import zipfile
from pathlib import Path
from unittest.mock import Mock

import numpy as np
import pytest
from command_line import Run, assert_refused
from job_cases import Arrays

import cqs
from cqs.cli.files import refuse_missing
from cqs.errors import OptionError, SourceError
from cqs.jobs import JobDirectory
from cqs.sources.marks import NAME, refuse_unfinished
from cqs.sources.npy import read_header

pytestmark = pytest.mark.usefixtures("qkv")


def npy(descr: str, shape: tuple[int, ...]) -> bytes:
    header = f"{{'descr': {descr}, 'fortran_order': False, 'shape': {shape}}}\n".encode()
    return b"\x93NUMPY\1\0" + len(header).to_bytes(2, "little") + header


@pytest.mark.parametrize("arguments", ["x.npy x.npy x.npy", "inputs.npz --mask x.npy", "x.npz"])
@pytest.mark.parametrize(
    ("descr", "shape"), [("'|V0'", (-1,)), ("()", (1, 3, 2)), ("('<f4', (0,))", (1, 3, 2)), ("'<f4'", (8, 10**10, 64))]
)
def test_an_invalid_header_is_refused(cli: Run, arguments: str, descr: str, shape: tuple[int, ...]) -> None:
    Path("x.npy").write_bytes(npy(descr, shape))
    with zipfile.ZipFile("x.npz", "w") as archive:
        archive.write("x.npy", "q.npy")
    assert_refused(cli(f"run {arguments} -o out.npy"), arguments[-5:])


def test_a_header_is_not_read_to_the_length_that_it_claims(tmp_path: Path) -> None:
    path = tmp_path / "k.npy"
    path.write_bytes(path.read_bytes().replace(b"NUMPY\1", b"NUMPY\2") + bytes(1 << 20))
    with path.open("rb") as file:
        with pytest.raises(ValueError, match="reading array header"):
            read_header(file)
        assert file.tell() < 1 << 16


def test_a_header_may_come_in_small_parts(tmp_path: Path) -> None:
    with (tmp_path / "k.npy").open("rb") as file:
        assert read_header(Mock(read=lambda n: file.read(min(n, 64))))[0] == (2, 300, 16)


def test_an_archive_that_has_lost_a_byte_is_named(cli: Run) -> None:
    content = Path("inputs.npz").read_bytes()
    Path("x.npz").write_bytes(content[:500] + content[501:])
    assert_refused(cli("run x.npz -o out.npy"), "x.npz", "write it again")


@pytest.mark.parametrize("starts", [(4, 4, 8), (0, 0, 8), (0, 2, 8)])
def test_arrays_that_overlap_are_refused(cli: Run, starts: tuple[int, ...]) -> None:
    entries = [{"dtype": "F32", "shape": [1, 1, 1], "data_offsets": [n, n + 4]} for n in starts]
    header = json.dumps(dict(zip("qkv", entries, strict=True))).encode()
    Path("x.safetensors").write_bytes(len(header).to_bytes(8, "little") + header + bytes(12))
    assert_refused(cli("run x.safetensors -o out.npy"), "an array ends at byte")


@pytest.mark.parametrize("arguments", ["q.npy k.npy x.npy", "inputs.npz --bias x.npy", "x.npz", "x.safetensors"])
def test_a_pointer_of_git_lfs_is_recognised(cli: Run, arguments: str) -> None:
    Path(arguments.split()[-1]).write_text("version https://git-lfs.github.com/spec/v1\noid sha256:0\nsize 1\n")
    assert_refused(cli(f"run {arguments} -o out.npy"), "git lfs pull")


def test_numbers_of_three_equal_documents_are_not_taken_for_lengths(cli: Run) -> None:
    np.save("ids.npy", np.repeat([0, 1, 2], 100))  # they add up to the number of tokens
    assert_refused(cli("run inputs.npz --documents ids.npy -o out.npy"), "300 numbers that ascend")


def test_a_point_between_thousands_is_not_taken_for_a_decimal_one(cli: Run) -> None:
    assert_refused(cli("run inputs.npz --window 1.000 -o out.npy"), "may mean thousands; write 1 or 1000")


def test_a_name_from_a_script_with_crlf_shows_its_return() -> None:
    with pytest.raises(OptionError, match=r"got 'v.npy\\r'"):
        refuse_missing(["v.npy\r"])


def test_a_bias_in_the_other_byte_order_is_refused_for_that(cli: Run) -> None:
    np.save("bias.npy", np.zeros((300, 300), np.dtype("f4").newbyteorder()))
    assert_refused(cli("run inputs.npz --bias bias.npy -o out.npy"), "native byte order")


def test_an_attribute_that_is_too_deep_for_json_is_no_mark() -> None:
    refuse_unfinished(Mock(attrs={NAME: "[" * 100_000}), "q")


def test_a_job_leaves_other_files_among_its_results_alone(qkv: Arrays, job: Path) -> None:
    cqs.attention(*qkv, workers=7, job=job)
    others = [job / "results" / name for name in ("20260101.npz", "0000099.npz")]
    for path in others:
        path.write_bytes(b"")
    result = job / "results" / "000003.npz"
    result.write_bytes(result.read_bytes()[1:])
    with pytest.raises(SourceError, match="removed 1 result"):
        cqs.attention(*qkv, job=job)
    assert all(path.exists() for path in others)
    assert JobDirectory(job).n_bytes(7) > 0


def test_a_job_may_begin_in_a_directory_that_looks_empty(qkv: Arrays, job: Path) -> None:
    job.mkdir()
    (job / ".DS_Store").touch()
    cqs.attention(*qkv, workers=7, job=job)
    assert (job / ".DS_Store").exists()


def test_a_zarr_array_with_empty_chunks_is_refused(cli: Run) -> None:
    pytest.importorskip("zarr").create_array("v.zarr", data=np.load("v.npy"))
    metadata = json.loads(Path("v.zarr/zarr.json").read_text())
    metadata["chunk_grid"]["configuration"]["chunk_shape"][-2] = 0
    Path("v.zarr/zarr.json").write_text(json.dumps(metadata))
    assert_refused(cli("run q.npy k.npy v.zarr -o out.npy"), "v.zarr")


def test_a_foreign_file_does_not_count_for_the_size_of_a_job(cli: Run) -> None:
    assert cli("run inputs.npz --job run.job -o out.npy")[0] == 0
    before = cli("job run.job --json")
    Path("run.job/results/202701.npz").write_bytes(bytes(1000))
    assert cli("job run.job --json") == before
