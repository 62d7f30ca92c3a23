"""What every test shares: the two event loops, and how hard Hypothesis looks."""

import gc
import logging
import os
import signal
import zlib
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from hypothesis import HealthCheck, settings

from tests.turns import leave_to_the_rest, skip_if_too_late, turn_of
from volgraph.graph import redaction
from volgraph.graph.disk import Disk

# No deadlines: a busy machine is not a wrong program. `ci` derandomizes, so that a verdict depends on the
# tree alone; `dev`, which a bare pytest uses, and `soak` look somewhere new every time.
_patient = settings(deadline=None, suppress_health_check=[HealthCheck.too_slow])
settings.register_profile("dev", _patient, max_examples=50, print_blob=True)
settings.register_profile("ci", _patient, max_examples=100, derandomize=True, database=None)
settings.register_profile("soak", _patient, max_examples=5000, print_blob=True)
settings.load_profile(os.environ.get("HYPOTHESIS_PROFILE", "dev"))


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption(
        "--further-cases-until",
        type=float,
        metavar="SECONDS_SINCE_1970",
        help="run the further cases of long tests last, and name those that have not begun by then (tests/turns.py)",
    )


@pytest.hookimpl(wrapper=True)
def pytest_collection() -> Iterator[None]:
    """Imported modules and collected tests stay to the end. Searching them for garbage would take a quarter of the time
    of collecting, and a tenth of that of simulations."""
    gc.disable()
    try:
        return (yield)
    finally:
        gc.freeze()
        gc.set_threshold(10_000)  # at Python's 700, a twentieth of the time goes into objects that are still in use
        gc.enable()


def pytest_ignore_collect(collection_path: Path, config: pytest.Config) -> bool | None:
    """`make interop` does not import the files without such a test, which have 22,000 others."""
    if config.option.markexpr == "interop" and collection_path.match("test_*.py"):
        return b"interop" not in collection_path.read_bytes() or None
    return None


@pytest.fixture(scope="session", autouse=True)
def _nobody_waits_for_the_disk() -> Iterator[None]:
    """No power is lost while tests run, but thousands of syncs would each wait for the journal. What bricks sync, and
    when, is seen by tests that replace the `Disk`."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(Disk, "fsync", staticmethod(os.fstat))  # it checks the descriptor, too
        patch.setattr(Disk, "fdatasync", staticmethod(os.fstat))
        patch.setattr(Disk, "syncfs", lambda _, fd: os.fstat(fd))
        yield


@pytest.fixture(scope="session", autouse=True)
def _signals_arrive() -> None:
    """A run below `nohup`, or in the background of a script, ignores these signals, and so would every program that it
    starts. A test that sends one would wait for ever."""
    if signal.getsignal(signal.SIGINT) == signal.SIG_IGN:
        signal.signal(signal.SIGINT, signal.default_int_handler)
    if signal.getsignal(signal.SIGHUP) == signal.SIG_IGN:
        signal.signal(signal.SIGHUP, lambda *_: None)  # unlike SIG_IGN, a handler is not passed on to a program


ABOUT_TASKS = ("graph", "protocol", "mounting", "attaching")
"""Folders of tests."""


class _Faults(logging.Handler):
    def __init__(self) -> None:
        super().__init__(logging.ERROR)
        self.records = list[logging.LogRecord]()

    def emit(self, record: logging.LogRecord) -> None:
        if "a fault of volgraph" in record.getMessage():
            self.records.append(record)


@pytest.fixture(autouse=True)
def _no_parameters_of_earlier_tests() -> None:
    """The record of secret parameters is process-wide."""
    redaction._parameters.clear()


@pytest.fixture(autouse=True)
def faults() -> Iterator[list[logging.LogRecord]]:
    """No test passes in which the healer has met a fault of its own: no program hears of it, as the healer goes on. A
    test that plants one clears the list."""
    handler, log = _Faults(), logging.getLogger("volgraph.afr")
    log.addHandler(handler)
    yield handler.records
    log.removeHandler(handler)
    assert not handler.records, [record.getMessage() for record in handler.records]


@pytest.fixture(scope="module", params=["asyncio", "trio"])
def anyio_backend(request: pytest.FixtureRequest) -> str:
    """Every test marked `anyio` runs once on each, though not always in `make test`."""
    return str(request.param)


@pytest.hookimpl(wrapper=True)
def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> Iterator[None]:
    """Marks are set before pytest chooses by them, and the order after pytest has sorted by fixtures."""
    leave_trio_to_soak(items)
    leave_to_the_rest(items)
    yield
    if config.option.further_cases_until is not None:
        items.sort(key=turn_of)


@pytest.hookimpl(tryfirst=True)  # before any fixture is set up
def pytest_runtest_setup(item: pytest.Item) -> None:
    if (until := item.config.option.further_cases_until) is not None:
        skip_if_too_late(item, until)


def leave_trio_to_soak(items: list[pytest.Item]) -> None:
    """`make test` runs every test on asyncio, and one in six on trio as well. `make soak` runs the others on trio."""
    names = {item.nodeid for item in items}
    for item in items:
        parameters = item.callspec.params if hasattr(item, "callspec") else {}
        is_second = parameters.get("anyio_backend") == "trio" and item.nodeid.replace("trio", "asyncio") in names
        number = zlib.crc32(item.nodeid.encode())  # by its name, so that it is always the same sixth
        if is_second and not always_on_both(item) and number % 6:
            item.add_marker(pytest.mark.soak)


def always_on_both(item: Any) -> bool:
    """What is about tasks, timers, sockets or cancellation: the test uses anyio itself, or its file is about the graph
    or the wire, and does. Also what is about locks; and what needs a real GlusterFS, which `make soak` does without."""
    uses_tasks = hasattr(item.module, "anyio") and any(part in ABOUT_TASKS for part in item.path.parts)
    uses_tasks = uses_tasks or not {"anyio", "kill_heal_at"}.isdisjoint(item.function.__code__.co_names)
    return uses_tasks or "lock" in item.path.name or "interop" in item.keywords


def pytest_runtest_logreport(report: pytest.TestReport) -> None:
    """In CI a failure is told at once: a run that is ended at its time limit prints no summary."""
    if report.failed and os.environ.get("CI") and "PYTEST_XDIST_WORKER" not in os.environ:
        print(f"\nFAILED {report.nodeid}", *report.longreprtext.splitlines()[-15:], sep="\n", flush=True)


def pytest_terminal_summary(terminalreporter: Any) -> None:
    """What tests told of themselves by `record_property(subject, text)`, by subject, each in a line."""
    reports = [report for key in ("passed", "failed") for report in terminalreporter.stats.get(key, [])]
    told: dict[str, list[str]] = {}
    for report in reports:
        for subject, text in getattr(report, "user_properties", ()):
            told.setdefault(str(subject), []).append(str(text))
    for subject, lines in told.items():
        terminalreporter.section(subject)
        for line in sorted(lines):
            terminalreporter.write_line(line)
