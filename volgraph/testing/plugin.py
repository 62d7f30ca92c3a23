"""The plugin of pytest: options for all searches, the fixtures `volume` and `mirror`, and a story for a broken promise.

Every run of pytest on a machine with volgraph loads this file. So it imports nothing that a run without our searches
does not need.
"""

from __future__ import annotations

import os
import re
import shlex
from collections.abc import Generator, Iterator
from typing import TYPE_CHECKING, Any

import pytest

from . import _common

if TYPE_CHECKING:
    from volgraph.sync.volume import VolumeSync

    from .mirror import Mirror


def pytest_addoption(parser: pytest.Parser) -> None:
    group = parser.getgroup("volgraph", "volgraph: searches for broken promises")
    group.addoption("--volgraph-replay", metavar="CASE", default="", help="try one case again, as a failure prints it")
    group.addoption("--volgraph-seed", metavar="N", type=int, help="search elsewhere: another number, other cases")
    group.addoption("--volgraph-scenes", metavar="N", type=int, help="try N cases in each search, as for a long night")


def pytest_configure(config: pytest.Config) -> None:
    replay, seed, scenes = (config.getoption(f"volgraph_{name}") for name in ("replay", "seed", "scenes"))
    if scenes is not None and scenes < 1:
        raise pytest.UsageError(f"--volgraph-scenes={scenes} would try nothing: choose 1 or more")
    if replay or seed is not None or scenes is not None:
        _common.replay, _common.seed, _common.scenes = replay, seed, scenes
        if of_search := re.match(r"search (\d+): ", replay):
            _common.replay, _common.of_search = replay[of_search.end() :], int(of_search[1])


@pytest.fixture
def volume() -> Iterator[VolumeSync]:
    """An empty volume in memory, as `volgraph.open_sync` gives it."""
    from volgraph.connecting import open_sync
    from volgraph.translators.storage.memory import Memory

    with open_sync(Memory("disk")) as opened:
        yield opened


@pytest.fixture
def mirror() -> Iterator[Mirror]:
    """An empty volume on two disks in memory: `mirror.lose("b")` takes one away, `mirror.find("b")` brings it back."""
    from .mirror import opened_mirror

    with opened_mirror() as opened:
        yield opened


@pytest.hookimpl(hookwrapper=True)  # the older kind, which every pytest in use knows
def pytest_runtest_makereport(item: Any, call: Any) -> Generator[None, Any, None]:
    """`--tb=long` and the other styles show the traceback."""
    report = (yield).get_result()
    error = call.excinfo and call.excinfo.value
    if hasattr(error, "story") and hasattr(error, "replay") and item.config.getoption("tbstyle") == "auto":
        case = f"search {_common.begun}: {error.replay}" if _common.begun > 1 else error.replay
        replay = f"pytest {shlex.quote(_from_here(item))} --volgraph-replay={shlex.quote(case)}"
        report.longrepr = f"{error.story}\n\nto see it again:\n{replay}"
    elif report.failed and _common.found is not None:  # the values of an `assert` show only the beginning of it
        report.sections.append(("what volgraph has found", str(_common.found)))
    if call.when == "teardown":
        _common.begun, _common.found = 0, None


def _from_here(item: pytest.Item) -> str:
    """The test as one names it in the directory where pytest was started; its nodeid begins at the rootdir."""
    path = os.path.relpath(item.path, item.config.invocation_params.dir)
    return "::".join([path, *item.nodeid.split("::")[1:]])
