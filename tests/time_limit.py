"""The option `--until`, with which CI spends the rest of its time on lengthy tests."""

import time
from random import Random

import pytest


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--until", type=int, metavar="TIME", help="skip tests that would begin after this Unix time")


def pytest_configure(config: pytest.Config) -> None:
    if (until := config.getoption("until")) is not None:
        config.pluginmanager.register(TimeLimit(until))


def defer_most(items: list[pytest.Function]) -> None:
    """Mark two thirds of the parameter sets of a test as lengthy. A fixed stride could leave out a whole kernel."""
    usual = [item for item in items if not any(map(item.get_closest_marker, ("slow", "lengthy", "gpu")))]
    for item in Random(items[0].originalname).sample(usual, 2 * len(usual) // 3):
        item.add_marker(pytest.mark.lengthy)


class TimeLimit:
    def __init__(self, until: int) -> None:
        self.until = until

    @pytest.hookimpl(trylast=True)
    def pytest_collection_modifyitems(self, items: list[pytest.Item]) -> None:
        """Begin at another test in each run, so that a slow machine does not always skip the same ones."""
        first = self.until % max(len(items), 1)
        items[:] = items[first:] + items[:first]

    def pytest_runtest_setup(self) -> None:
        if time.time() > self.until:
            pytest.skip("no time was left for this test; `pytest -n auto` runs it")
