"""The manifest in the directory of a job, which describes the call that began it."""

import hashlib
import json
from dataclasses import dataclass
from typing import Any, Self

from cqs.errors import CQSError
from cqs.schedule.cut import Cut

__all__ = ["Manifest", "OtherVersionError"]

_FORMAT = "cqs.job/6"  # must change if plans cut differently, or if the format of results changes
_CHECK = "sha256"  # name of the hash of all other values


class OtherVersionError(ValueError):
    """A manifest seems undamaged, but another version of cqs wrote it. That version can still finish the job."""


@dataclass(frozen=True, slots=True)
class Manifest:
    """The description of a job.

    Parameters
    ----------
    identity : dict
        Options that determine the results, see `cqs.jobs.identity`.
    inputs : dict
        SHA-256 hash of the numbers, and fingerprint of the file, of each input by name.
    n_tasks : int
        Number of tasks.
    kernel : str
        Name of the kernel that computes them.
    cut : Cut
        Description of how the plan cuts the problem.
    key : str
        Name of the job in its results, by default a hash of all that determines them. So machines that begin the same
        job at once agree on it, also where a mount lets each of them write the manifest.
    """

    identity: dict[str, Any]
    inputs: dict[str, Any]
    n_tasks: int
    kernel: str
    cut: Cut
    key: str = ""

    def __post_init__(self) -> None:
        if not self.key:
            numbers = {name: x["sha256"] for name, x in self.inputs.items()}  # each machine has its own fingerprints
            tasks = {"n_tasks": self.n_tasks, "kernel": self.kernel, "cut": self.cut.to_dict()}
            object.__setattr__(self, "key", _hash({"identity": self.identity, "inputs": numbers, **tasks})[:32])

    def to_json(self) -> str:
        """Return the manifest as JSON."""
        values = {name: getattr(self, name) for name in self.__slots__}
        values = {"format": _FORMAT} | values | {"cut": self.cut.to_dict()}
        return json.dumps(values | {_CHECK: _hash(values)}, indent=1)

    @classmethod
    def from_json(cls, text: str) -> Self:
        """Read a manifest written by `to_json`.

        Raises
        ------
        OtherVersionError
            If the text is a manifest in another format, or has values that this version does not know.
        ValueError
            If the text is not a valid manifest. The message says why.
        """
        values = _checked_values(text)
        try:
            return cls(**{**values, "cut": Cut.from_dict(values["cut"])})
        except (CQSError, KeyError, TypeError, AttributeError) as error:
            raise OtherVersionError(f"it was written by another cqs ({type(error).__name__}: {error})") from None


def _checked_values(text: str) -> dict[str, Any]:
    """Return the values of a manifest, if it has this format and is as it was written."""
    try:
        values = dict(json.loads(text))
        if (written := values.pop("format", None)) != _FORMAT:
            if str(written).startswith("cqs.job/"):
                raise OtherVersionError(f"it is not in the format {_FORMAT}, but in {written}")
            raise ValueError(f"it is not in the format {_FORMAT}")
        if values.pop(_CHECK) != _hash({"format": _FORMAT} | values):  # results belong to the values as written
            raise ValueError("it was changed after it was written")
    except (KeyError, TypeError, RecursionError) as error:
        raise ValueError(f"it is damaged ({type(error).__name__}: {error})") from None
    return values


def _hash(values: dict[str, Any]) -> str:
    return hashlib.sha256(json.dumps(values, sort_keys=True).encode()).hexdigest()
