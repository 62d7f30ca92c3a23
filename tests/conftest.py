"""Settings and fixtures for all tiers. CONTRIBUTING.md describes the tiers."""

import gc
import inspect
import logging
import os
import signal
import tempfile
from collections.abc import Iterator
from pathlib import Path
from typing import Any, BinaryIO

import pytest
from hypothesis import HealthCheck, find, settings, strategies

from volgraph.graph import host
from volgraph.graph.linking import redaction
from volgraph.graph.runtime.syscalls import Disk

pytest.register_assert_rewrite("tests.support")

# Fixtures that several tiers use. They are imported after the line above, so that their assertions are rewritten.
from tests.support import leases  # noqa: E402
from tests.support.clock import backend_options  # noqa: E402
from tests.support.closing import checked_closes, closes_may_fail  # noqa: E402, F401
from tests.support.cluster.bench import inline_contents  # noqa: E402, F401
from tests.support.commands import run  # noqa: E402, F401
from tests.support.example_stages import example_stages  # noqa: E402, F401
from tests.support.volumes import install, scratch, vol  # noqa: E402, F401

# No deadlines, because the machine may be busy. `ci` is derandomized, so that its result depends on the tree alone.
_no_deadline = settings(deadline=None, suppress_health_check=[HealthCheck.too_slow])
settings.register_profile("dev", _no_deadline, max_examples=50, print_blob=True)
settings.register_profile("ci", _no_deadline, max_examples=100, derandomize=True, database=None)
settings.register_profile("soak", _no_deadline, max_examples=5000, print_blob=True)
settings.load_profile(os.environ.get("HYPOTHESIS_PROFILE", "dev"))

os.environ["VOLGRAPH_CACHE_DIR"] = ""  # neither a test nor its child processes use the user's cache


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--layers", choices=("sample", "all"), help="run tests with an empty translator on every edge")


def pytest_configure(config: pytest.Config) -> None:
    config.addinivalue_line("markers", "slow: a unit test that `make test` leaves to CI (make test-unit)")
    if config.getoption("layers", None):
        config.pluginmanager.import_plugin("tests.support.empty_layers")
    if not host.IS_LINUX:
        config.pluginmanager.import_plugin("tests.support.other_systems")


@pytest.hookimpl(wrapper=True)
def pytest_collection() -> Iterator[None]:
    """Exempt modules and collected tests from garbage collection, which would take a quarter of the collection time."""
    find(strategies.none(), lambda _: True)  # creates a random generator, which would look unreferenced if frozen first
    gc.disable()
    try:
        return (yield)
    finally:
        gc.freeze()
        gc.set_threshold(10_000)
        gc.enable()


@pytest.fixture(scope="module", autouse=True)
def _freeze_survivors() -> Iterator[None]:
    """Exempt what a module leaves behind, such as imports, caches and reports, from the collections of later ones."""
    yield
    gc.collect()
    gc.freeze()


def pytest_collection_finish() -> None:
    """Hide this run's options from tests that start pytest themselves. A worker of xdist has read them by now."""
    os.environ.pop("PYTEST_ADDOPTS", None)


_HAS_VIRTUAL_CLOCK = pytest.StashKey[bool]()


@pytest.fixture(params=["asyncio", "trio"])
def anyio_backend(request: pytest.FixtureRequest) -> str | tuple[str, dict[str, Any]]:
    """The event loop of an async test. It has a controlled clock if the test or its module is marked `virtual_time`."""
    if mark := request.node.get_closest_marker("virtual_time"):
        request.node.stash[_HAS_VIRTUAL_CLOCK] = True
        return request.param, backend_options(request.param, **mark.kwargs)
    return request.param


def _chooses_its_loops(item: pytest.Item) -> bool:
    return any("anyio_backend" in mark.args[0] for mark in item.iter_markers("parametrize"))


def pytest_runtest_call(item: pytest.Item) -> None:
    """Fail a test whose `virtual_time` mark has no effect.

    A module's mark does not apply to its sync tests, or to those that parametrize `anyio_backend` themselves.
    """
    if not item.get_closest_marker("virtual_time"):
        return
    is_async = inspect.iscoroutinefunction(item.obj)
    if is_async and _HAS_VIRTUAL_CLOCK in item.stash:
        return
    has_own_mark = any(mark.name == "virtual_time" for mark in item.own_markers)
    if has_own_mark or (is_async and not _chooses_its_loops(item)):
        pytest.fail("virtual_time needs an async test that does not override anyio_backend", pytrace=False)


@pytest.hookimpl(tryfirst=True)  # before `-m` deselects
def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    """Leave the trio variant of an async test to `make soak`, unless the test is marked `both_loops`.

    A test that parametrizes `anyio_backend` itself has chosen its event loops.
    """
    for item in items:
        on_trio = hasattr(item, "callspec") and item.callspec.params.get("anyio_backend") == "trio"
        if on_trio and not _chooses_its_loops(item) and not item.get_closest_marker("both_loops"):
            item.add_marker(pytest.mark.soak)


@pytest.fixture(scope="session", autouse=True)
def _skip_disk_syncs() -> Iterator[None]:
    """Replace each sync with a check of the descriptor. Tests of durability replace the whole `Disk`."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(Disk, "fsync", staticmethod(os.fstat), raising=False)
        patch.setattr(Disk, "fdatasync", staticmethod(os.fstat), raising=False)
        patch.setattr(Disk, "syncfs", lambda _, fd: os.fstat(fd))
        yield


@pytest.fixture(scope="session", autouse=True)
def _private_state_directory() -> Iterator[None]:
    """Keep the tickets of pairs out of the user's home directory, also in child processes."""
    with tempfile.TemporaryDirectory(prefix="volgraph-state-") as directory, pytest.MonkeyPatch.context() as patch:
        patch.setenv("XDG_STATE_HOME", directory)
        yield


@pytest.fixture(scope="session", autouse=True)
def _restore_ignored_signals() -> None:
    """Under `nohup` or in a background job these signals are ignored, and child processes would inherit that."""
    if signal.getsignal(signal.SIGINT) == signal.SIG_IGN:
        signal.signal(signal.SIGINT, signal.default_int_handler)
    if hasattr(signal, "SIGHUP") and signal.getsignal(signal.SIGHUP) == signal.SIG_IGN:
        signal.signal(signal.SIGHUP, lambda *_: None)  # unlike SIG_IGN, a handler is reset by exec


@pytest.fixture(autouse=True)
def _forget_secret_parameters() -> None:
    """The record of secret parameters is process-wide."""
    redaction._parameters.clear()


@pytest.fixture
def public_path():
    """A directory that other users can enter. Any concurrent pytest run makes the parent of `tmp_path` private."""
    with tempfile.TemporaryDirectory() as directory:
        os.chmod(directory, 0o755)
        yield Path(directory)


class _InternalErrors(logging.Handler):
    def __init__(self) -> None:
        super().__init__(logging.ERROR)
        self.records = list[logging.LogRecord]()

    def emit(self, record: logging.LogRecord) -> None:
        if "internal error: " in record.getMessage():
            self.records.append(record)


@pytest.fixture(autouse=True)
def internal_errors() -> Iterator[list[logging.LogRecord]]:
    """Fail a test in which the healer logged an internal error. A test that expects one clears the list."""
    handler, log = _InternalErrors(), logging.getLogger("volgraph.afr")
    log.addHandler(handler)
    yield handler.records
    log.removeHandler(handler)
    assert not handler.records, [record.getMessage() for record in handler.records]


@pytest.fixture(scope="session")
def _lease_record() -> Iterator[BinaryIO]:
    leases.record_expiries()
    descriptor, path = tempfile.mkstemp(prefix="expired-leases-")
    os.environ[leases.RECORD_VARIABLE] = path
    with open(descriptor, "rb", buffering=0) as record:
        os.chmod(path, 0o622)  # a server may run as another user
        yield record
    del os.environ[leases.RECORD_VARIABLE]
    os.unlink(path)


@pytest.fixture(autouse=True)
def _no_expired_leases(request: pytest.FixtureRequest, _lease_record: BinaryIO) -> Iterator[None]:
    """Fail a test in which a lease expired, unless it is marked `expires_leases`."""
    yield
    expired = _lease_record.read().decode().splitlines()
    if expired and not request.node.get_closest_marker("expires_leases"):
        hint = "if the test silences a client on purpose, mark it `expires_leases`"
        pytest.fail("\n".join(["a server has ended the lease of:", *expired, hint]), pytrace=False)


def pytest_runtest_logreport(report: pytest.TestReport) -> None:
    """In CI, print each failure immediately: a run that is killed at its time limit prints no summary."""
    if report.failed and os.environ.get("CI") and "PYTEST_XDIST_WORKER" not in os.environ:
        print(f"\nFAILED {report.nodeid}", *report.longreprtext.splitlines()[-15:], sep="\n", flush=True)


def pytest_terminal_summary(terminalreporter: Any) -> None:
    """Print what tests recorded with `record_property(subject, text)`, grouped by subject."""
    reports = [report for key in ("passed", "failed") for report in terminalreporter.stats.get(key, [])]
    by_subject: dict[str, list[str]] = {}
    for report in reports:
        for subject, text in getattr(report, "user_properties", ()):
            by_subject.setdefault(str(subject), []).append(str(text))
    for subject, lines in by_subject.items():
        terminalreporter.section(subject)
        for line in sorted(lines):
            terminalreporter.write_line(line)
