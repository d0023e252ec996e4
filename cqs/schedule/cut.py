"""How a plan cuts its problem, independent of what it runs on."""

from dataclasses import asdict, dataclass
from typing import Any, Self

from cqs.schedule.settings import Grain

__all__ = ["Cut"]

_RARE = "stack", "has_large_bundles"


@dataclass(frozen=True, slots=True)
class Cut:
    """Strategy, workers, cover and grain of a `Plan`.

    Parameters
    ----------
    strategy : {"cqs", "tiles", "ring", "tree"}
        How the score matrix is cut.
    workers : int
        Number of tasks for each block of heads.
    base : tuple of int or None
        Difference cover, for strategy "cqs" only.
    grain : Grain
        How finely the work is cut beyond that.
    """

    strategy: str
    workers: int
    base: tuple[int, ...] | None
    grain: Grain

    def to_dict(self) -> dict[str, Any]:
        """Return the cut as plain JSON values. Rare fields of its grain are left out unless they are set."""
        grain = {name: x for name, x in asdict(self.grain).items() if x is not None or name not in _RARE}
        return asdict(self) | {"base": None if self.base is None else list(self.base), "grain": grain}

    @classmethod
    def from_dict(cls, values: dict[str, Any]) -> Self:
        """Create a cut from the values of `to_dict`. Invalid values raise KeyError, TypeError or a CQSError."""
        base = values["base"]
        grain = Grain(**values["grain"])
        return cls(values["strategy"], values["workers"], None if base is None else tuple(base), grain)
