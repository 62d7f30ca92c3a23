"""The failure report for a program that broke a promise or hung, and the deadline that interrupts a hang."""

import math
import os
import signal
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager
from traceback import walk_stack
from types import FrameType
from typing import Any

import attrs

from volgraph.graph.status.text import prose_list

from .._common import describe_error, innermost, line_of
from .calls import Call
from .images import contents_of_image
from .model import PAGE, Log, Loss

# --- interrupting a program that hangs --------------------------------------------------------------------------------

REPEAT_SECONDS = 1.0
"""The interval between repeated interrupts. A program may block again, as in a `finally` that joins a thread."""
DEBUGGERS = {"bdb", "pydevd"}


class Overdue(Exception):
    """The deadline passed. The message says where the program was."""


class _Interrupt(BaseException):
    """A `BaseException`, so that the program's `except Exception` does not catch it."""


@contextmanager
def deadline(seconds: float) -> Iterator[None]:
    """Raise `Overdue` if the block takes longer than `seconds`.

    Only a signal can interrupt a wait for a lock, and only in the main thread, so other threads have no deadline. An
    alarm that was already set, for example by pytest-timeout, is restored afterwards.
    """
    __tracebackhide__ = True
    before = signal.getsignal(signal.SIGALRM)
    if seconds == math.inf or before is None or threading.current_thread() is not threading.main_thread():
        yield
        return
    places: list[str] = []
    running = True

    def on_alarm(_: int, frame: FrameType | None) -> None:
        frames = [each for each, _ in walk_stack(frame)]
        if running and not any(each.f_globals.get("__name__") in DEBUGGERS for each in frames):
            places.append(line_of(innermost(frames) or frames[0]))
            raise _Interrupt

    began = time.monotonic()
    signal.signal(signal.SIGALRM, on_alarm)
    left, interval = signal.setitimer(signal.ITIMER_REAL, seconds, min(seconds, REPEAT_SECONDS))
    try:
        yield
    except BaseException:
        if not places:
            raise
    finally:
        running = False
        signal.setitimer(signal.ITIMER_REAL, 0)
        signal.signal(signal.SIGALRM, before)
        if left:
            signal.setitimer(signal.ITIMER_REAL, max(left - (time.monotonic() - began), 1e-6), interval)
    if places:
        raise Overdue(f"did not return: after {seconds:.1f} s it is still at {places[0]}")


# --- formatting the report --------------------------------------------------------------------------------------------

ROWS_MAX = 24
"""If there are more calls than this, the table shows only some of them."""
IN_PLACE = ("create", "empty", "write", "truncate")
"""The verbs of the calls that can leave a file partially written."""
DIRECTORY_FSYNC = "to fsync a directory: fd = os.open(directory, os.O_RDONLY); os.fsync(fd); os.close(fd)"
MORE_TIME = "if it is only slow: shorten its pauses for the test, or pass timeout=60"


@attrs.define(eq=False)
class Run:
    """The record of one observed run of the program."""

    log: Log
    refusal: tuple[str, int] | tuple[()]
    """("fail", the call that failed) or ("full", the first call at which the disk was full)."""
    calls: list[Call] = attrs.field(factory=list)
    promises: list[tuple[int, Any]] = attrs.field(factory=list)
    """Each promise, with the number of calls that preceded it."""
    end: str = ""
    """How the program terminated, if not normally."""
    unseen_syncs: set[str] = attrs.field(factory=set)
    """The mechanisms used by the program that could have synced unobserved, such as "a child process"."""

    def promised(self, calls: int) -> list[Any]:
        return [promise for before, promise in self.promises if before <= calls]


def replay_of(run: Run, loss: Loss) -> str:
    return " ".join(map(str, (*run.refusal, loss.text(run.log))))


def failure_report(run: Run, loss: Loss, error: BaseException, ext4_keeps_it: bool) -> str:
    found = contents_of_image(loss.image(run.log))
    contents = [f"{path} = {what}" for path, what in sorted(found.items())]
    lines = [
        f"check() {error}" if isinstance(error, Overdue) else describe_error(error),
        f"when {_when(run, loss)}:",
        *_table(run, loss),
        f"after the restart: {'; '.join(contents[:10]) or 'nothing'}{'; ...' if len(contents) > 10 else ''}",
        *_advice(run, loss),
    ]
    if isinstance(error, Overdue):
        lines.append(MORE_TIME)
    if run.unseen_syncs and loss.loses:
        means = " or ".join(sorted(run.unseen_syncs))
        lines.append(f"a sync by {means} is not seen: if the program relies on one, also call os.fsync()")
    if ext4_keeps_it:
        lines.append("POSIX allows this loss, ext4 does not: pass disk='ext4' to assume its guarantees")
    return "\n".join(lines)


def overdue_report(run: Run, end: Loss, error: Overdue) -> str:
    """Return the report for a program that hung after a failed call."""
    lines = [
        f"work() {error}",
        f"when {_when(run, end)}:",
        *_table(run, end),
        "if the error has terminated a thread: propagate it to the threads that wait for that one",
        MORE_TIME,
    ]
    return "\n".join(lines)


def _when(run: Run, loss: Loss) -> str:
    words = []
    if run.refusal:
        kind, number = run.refusal
        words.append(f"call {number} fails" if kind == "fail" else f"the disk is full from call {number}")
        if run.end:
            words.append(f"the program {run.end}")
    if loss.loses:
        words.append(f"the power fails after call {loss.calls}")
    elif not run.refusal:
        words.append(f"the program is killed after call {loss.calls}")
    return ", and ".join(words)


def _table(run: Run, loss: Loss) -> list[str]:
    durable = run.log.pinned(loss.calls)
    failures = {number: _failure(run, loss, number) for number in range(1, loss.calls + 1)}
    bad = [number for number, failure in failures.items() if failure]
    shown = (
        {*bad[: ROWS_MAX // 2], *range(loss.calls - ROWS_MAX // 2, loss.calls + 1)}
        if loss.calls > ROWS_MAX
        else failures
    )
    rows = []
    for number, failure in failures.items():
        call = run.calls[number - 1]
        if number in shown:
            effects = _effects(run, number)
            fate = failure or ("on the disk" if effects and effects <= durable else "")
            rows.append((f"{number}", call.text, fate, call.line))
            rows += [("", _promise(promise), "", "") for before, promise in run.promises if before == number]
        elif rows[-1:] != [("", "...", "", "")]:
            rows.append(("", "...", "", ""))
    widths = [max((len(row[column]) for row in rows), default=0) for column in range(3)]
    return [
        f"  {number:>{widths[0]}}  {text:{widths[1]}}  {fate:{widths[2]}}  {line}".rstrip()
        for number, text, fate, line in rows
    ]


def _promise(promise: Any) -> str:
    return "    promised" if promise is None else f"    promised: {promise!r}"


def _failure(run: Run, loss: Loss, number: int) -> str:
    """Describe how a call failed or what was lost of it. Return "" if it is intact."""
    effects = _effects(run, number)
    if error := run.calls[number - 1].refused:
        return f"FAILS: {os.strerror(error)}".upper()
    if loss.half and number == loss.calls:
        return "HALF LOST"
    if loss.page and loss.page.write in effects:
        return f"PAGE AT {loss.page.number * PAGE} LOST"
    if effects and effects <= loss.lost:
        return "LOST"
    if effects & loss.lost:
        return "BYTES LOST"
    return ""


def _advice(run: Run, loss: Loss) -> list[str]:
    """Return hints on what would have made the lost calls durable, or the file update atomic."""
    if not (loss.loses or run.refusal) and _writes_in_place(run, loss.calls):
        return ["to keep the file whole: write a new file, then rename it over the old one"]
    lines: dict[str, list[str]] = {}
    names_are_lost = False
    for number in range(1, loss.calls + 1):
        lost = _effects(run, number) & loss.harmed
        if lost & run.log.forgotten and run.end:
            how = "its fsync failed: write a new file, and rename it only after its fsync"
        elif lost & run.log.forgotten:
            how = "its fsync failed, and a later one does not save it: write it again, or exit"
        elif early := _premature_fsync(run, number):
            how = f"call flush() before the fsync in call {early}, which had nothing to save"
        else:
            how = f"fsync {run.calls[number - 1].subject} after it"
        if lost or (loss.half and number == loss.calls):
            lines.setdefault(how, []).append(str(number))
            names_are_lost |= any(key[0] == "name" for effect in lost for key in run.log.effects[effect].changes)
    advice = [f"to keep call {prose_list(numbers)}: {how}" for how, numbers in lines.items()]
    if loss.page:
        advice.append("the pages of a write reach the disk in any order: only a checksum shows that all are there")
    return [*advice, DIRECTORY_FSYNC] if names_are_lost else advice


def _writes_in_place(run: Run, number: int) -> bool:
    """Return whether the call modifies a file in place, meaning one that is not renamed or linked later."""
    if run.calls[number - 1].verb not in IN_PLACE:
        return False
    effects = run.log.effects
    changes = [change for at in _effects(run, number) for change in effects[at].changes.items()]
    files = {value if key[0] == "name" else key[1] for key, value in changes}
    later = [change for effect in effects if effect.call > number for change in effect.changes.items()]
    return not any(key[0] == "name" and value in files for key, value in later)


def _premature_fsync(run: Run, number: int) -> int:
    """Return the number of a premature fsync before this write, or 0 if there is none.

    That is the latest fsync of the same file, if it had no new data to persist.
    """
    changes = [(effect.call, change) for effect in run.log.effects for change in effect.changes.items()]
    file = next((key[1] for call, (key, _) in changes if call == number and key[0] == "data"), None)
    if file is None:
        return 0
    named = [call for call, (key, value) in changes if call < number and key[0] == "name" and value == file]
    written = [call for call, (key, _) in changes if call < number and key[:2] == ("data", file)]
    subject = run.calls[number - 1].subject
    since = range(max([*named, *written], default=0) + 1, number)
    syncs = [call for call in since if run.calls[call - 1].is_fsync_of(subject)]
    return syncs[-1] if len(syncs) > bool(written) else 0


def _effects(run: Run, number: int) -> set[int]:
    return {at for at, effect in enumerate(run.log.effects) if effect.call == number}
