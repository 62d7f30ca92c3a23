"""Ctrl-C reaches the application, whatever Python is doing for the volume at that moment.

Python raises KeyboardInterrupt at the next function call. If that call is a finalizer, or one whose errors `io`
ignores, the interrupt is lost, and a loop that writes files would continue.
"""

import gc
import signal
import sys
from collections.abc import Callable, Iterator
from types import FrameType

import fsspec
import pytest

import volgraph
from volgraph import VolumeSync
from volgraph.fsspec.filesystem import VolumeFileSystem

pytestmark = [
    # An interrupt between `open` and `with` leaves the file open, as it does with Python's own files.
    pytest.mark.filterwarnings("ignore::ResourceWarning"),
    # After an interrupt at the start of the raw file's `close`, the finalizer of `io.BufferedWriter` fails to flush the
    # buffer that it has already written and freed.
    pytest.mark.filterwarnings("ignore:(?s).*flush of closed file:pytest.PytestUnraisableExceptionWarning"),
]

SPEC = "volume a\n  type storage/memory\nend-volume\n"
CALLS_MAX = 1000
"""More calls than any workload here makes."""


@pytest.fixture(scope="module", autouse=True)
def _freeze_older_objects() -> None:
    """Each collection would take a second to scan what earlier tests have imported."""
    gc.collect()
    gc.freeze()


@pytest.fixture(autouse=True)
def _collect_garbage() -> Iterator[None]:
    """Make a coroutine that was never awaited fail the test that leaked it, not a later one."""
    yield
    gc.collect()


@pytest.fixture
def vol() -> Iterator[VolumeSync]:
    with volgraph.open_sync(SPEC) as volume:
        yield volume


@pytest.fixture
def fs() -> Iterator[VolumeFileSystem]:
    found = fsspec.filesystem("volgraph", spec=SPEC)
    original = signal.signal(signal.SIGINT, signal.default_int_handler)
    yield found
    signal.signal(signal.SIGINT, original)
    found.close()


def interrupted_at(number: int, work: Callable[[], None]) -> str | None:
    """Interrupt `work` at Python call `number`. Return the call's name if the interrupt was lost, else None.

    Raise EOFError if `work` makes fewer calls.
    """
    calls, place = 0, ""

    def interrupt(frame: FrameType, event: str, arg: object) -> None:
        nonlocal calls, place
        calls += event == "call"
        if event == "call" and calls == number:
            place = f"{frame.f_code.co_qualname} for {frame.f_back and frame.f_back.f_code.co_qualname}"
            raise KeyboardInterrupt

    before = sys.getprofile()
    sys.setprofile(interrupt)
    try:
        work()
    except KeyboardInterrupt:
        return None
    finally:
        sys.setprofile(before)
    if not place:
        raise EOFError
    return place


def lost_interrupts(work: Callable[[], None]) -> list[str]:
    work()
    found = []
    for number in range(1, CALLS_MAX):
        try:
            found.append(interrupted_at(number, work))
        except EOFError:
            assert number > 5
            return [place for place in found if place is not None]
    raise AssertionError("the work does not end")


@pytest.mark.parametrize(("mode", "buffering"), [("w", None), ("wb", -1), ("a", -1), ("r+", -1), ("wt", -1)])
def test_interrupt_is_never_lost_while_writing(vol: VolumeSync, mode: str, buffering: int | None) -> None:
    vol.write_bytes("/f", b"text")

    def write() -> None:
        with vol.open("/f", mode, buffering=buffering) as file:
            file.write("text" if "t" in mode else b"text")

    assert lost_interrupts(write) == []


def test_interrupt_is_never_lost_while_reading_or_listing(vol: VolumeSync) -> None:
    vol.write_bytes("/f", b"text")

    def read() -> None:
        with vol.open("/f", buffering=-1) as file:
            file.read()

    def list_all() -> None:
        for entry in vol.scandir("/"):
            entry.stat()

    assert (
        lost_interrupts(read)
        + lost_interrupts(list_all)
        + lost_interrupts(lambda: vol.write_text("/f", "text") and None)
        == []
    )


@pytest.mark.parametrize("mode", ["w", "wb"])
def test_interrupt_is_never_lost_in_fsspec_calls(fs: VolumeFileSystem, mode: str) -> None:
    def write() -> None:
        with fs.open("/f", mode) as file:
            file.write("text" if mode == "w" else b"text")

    def write_in_transaction() -> None:
        with fs.transaction:
            write()
            fs.pipe("/g", b"text")

    def use() -> None:
        fs.pipe("/g", b"text")
        with fs.open("/g") as file:
            file.read()
        fs.find("/")

    assert lost_interrupts(write) + lost_interrupts(write_in_transaction) + lost_interrupts(use) == []
    with pytest.raises(KeyboardInterrupt):  # no aborted transaction still defers Ctrl-C
        signal.raise_signal(signal.SIGINT)
