"""A pytest plugin for systems other than Linux. It leaves out the tests that need Linux, and no others."""

import ctypes
import traceback
from pathlib import Path

import pytest

from tests.support.paths import ROOT
from volgraph.graph import host

LINUX_DIRECTORIES = [ROOT / "tests/unit/fuse", ROOT / "tests/unit/translators/storage/posix"]
IS_WINE = host.IS_WINDOWS and hasattr(ctypes.windll.ntdll, "wine_get_version")


def pytest_configure() -> None:
    """Let trio start under Wine, which has no layered socket providers and lacks the ioctl that looks for them."""
    if IS_WINE:
        from trio._core import _io_windows

        base_socket = _io_windows._get_underlying_socket
        _io_windows._get_underlying_socket = lambda sock, which=None: base_socket(sock)


def pytest_ignore_collect(collection_path: Path) -> bool | None:
    return collection_path in LINUX_DIRECTORIES or None


def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    config.hook.pytest_deselected(items=[item for item in items if item.get_closest_marker("linux")])
    items[:] = [item for item in items if not item.get_closest_marker("linux")]


def is_posix_refusal(error: BaseException) -> bool:
    """Whether the error is the posix brick's own call of `require_linux`, or a group of nothing else."""
    if isinstance(error, BaseExceptionGroup):
        return all(map(is_posix_refusal, error.exceptions))
    match [frame for frame, _ in traceback.walk_tb(error.__traceback__)]:
        case [*_, caller, last] if last.f_code is host.require_linux.__code__:
            return caller.f_globals["__name__"].startswith("volgraph.translators.storage.posix")
    return False


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(call: pytest.CallInfo):
    """Skip a test that starts a posix brick. All get the same location, so that the summary has one line for them."""
    if not call.excinfo or not is_posix_refusal(call.excinfo.value):
        return (yield)
    call.excinfo = None  # formatting its traceback would take seconds under Wine
    report = yield
    report.outcome, report.longrepr = "skipped", (__file__, 1, "NOT RUN: a posix brick needs Linux")
    return report
