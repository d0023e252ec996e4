"""The command line: `cqs demo`, `run`, `job`, `plan`, `verify`, `quorum`, `doctor` and `compile`."""

from cqs.cli.app import main

__all__ = ["main"]
