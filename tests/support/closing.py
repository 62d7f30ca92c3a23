"""Lets a test leave its volume with servers that it has killed, or with changes that it has made them lose.

Closing still syncs. Only its error is dropped, unless the test is marked `checks_close`.
"""

import logging
from collections.abc import Iterator
from contextlib import AbstractContextManager
from unittest import mock

import pytest

from volgraph.unsynced import UnsyncedChanges

_reporting_sync = UnsyncedChanges.sync


async def _logging_sync(changes: UnsyncedChanges) -> None:
    try:
        await _reporting_sync(changes)
    except OSError as error:
        logging.getLogger("tests.closing").debug("%s", error)


def unchecked_closes() -> AbstractContextManager[object]:
    return mock.patch.object(UnsyncedChanges, "sync", _logging_sync)


@pytest.fixture(scope="session", autouse=True)
def closes_may_fail() -> Iterator[None]:
    with unchecked_closes():
        yield


@pytest.fixture(autouse=True)
def checked_closes(request: pytest.FixtureRequest) -> Iterator[None]:
    with pytest.MonkeyPatch.context() as patch:
        if request.node.get_closest_marker("checks_close"):
            patch.setattr(UnsyncedChanges, "sync", _reporting_sync)
        yield
