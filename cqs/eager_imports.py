"""The imports of cqs and Numba are made where they stand, also under `python -X lazy_imports=all` (PEP 810).

Numba cannot compile a name that is not yet imported, even in its own modules, and LLVM ends the process if cached code
calls one. Other imports would be made in the middle of a call: in its threads, within its budget, or where Ctrl-C
leaves their locks held.
"""

import sys
from collections.abc import Callable
from typing import Any, NamedTuple

__all__ = ["keep_imports_eager"]

_EAGER = "cqs", "numba"


class _Filter(NamedTuple):
    """Whether an import may be lazy. Outside `_EAGER`, the filter that the program had decides, if it had one."""

    earlier: Callable[..., bool] | None

    def __call__(self, importer: str | None, *imported: object) -> bool:
        if (importer or "").partition(".")[0] in _EAGER:
            return False
        return self.earlier is None or self.earlier(importer, *imported)


def keep_imports_eager() -> None:
    """Exempt cqs and Numba if all imports are lazy. Otherwise, and before Python 3.15, do nothing."""
    system: Any = sys
    if not hasattr(system, "get_lazy_imports") or system.get_lazy_imports() != "all":
        return
    if not isinstance(earlier := system.get_lazy_imports_filter(), _Filter):
        system.set_lazy_imports_filter(_Filter(earlier))
