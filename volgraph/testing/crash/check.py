"""`check_crash_safety`, which tests a program that writes files against power loss, I/O errors and a full disk."""

import errno
import io
import logging
import math
import os
import pickle
import random
import re
import shutil
import sys
import tempfile
import threading
import time
import warnings
from collections.abc import Callable, Iterator
from contextlib import chdir, contextmanager, nullcontext
from copy import deepcopy
from inspect import isasyncgen, isawaitable
from itertools import islice
from pathlib import Path
from types import CoroutineType, FunctionType, GeneratorType
from typing import Any, Literal

import attrs

from volgraph.graph import host
from volgraph.graph.status.text import counted

from .. import _options
from .._common import CheckFailed, replay_call
from ..runtime.loop import outside_loop
from .calls import EndlessRetry, Refusal
from .images import contents_of_directory, contents_of_image, differences, rebuild
from .interception import UnseenSyncs, Watch, patched_globally
from .model import ROOT, Ext4Log, Image, InitialState, Log, Loss, PosixLog, is_legal, losses, read
from .report import Overdue, Run, deadline, failure_report, overdue_report, replay_of

# --- snapshotting a promise at the time it is made --------------------------------------------------------------------


class Promise:
    """A deep copy of a yielded value, since the program may later mutate a list or dict that it has yielded.

    An object without `__eq__` is unequal to all its copies, so a check guarded by `if SAVED in promised` would never
    test anything. The check therefore gets the original of such an object, unless the program has since mutated it.
    """

    def __init__(self, value: Any) -> None:
        __tracebackhide__ = True
        copies: dict[int, Any] = {}
        try:
            self._copy = deepcopy(value, copies)
        except Exception as error:
            raise TypeError(
                f"each promise is copied, and this {type(value).__name__} cannot be ({error}):"
                " promise plain data, such as a key and its bytes"
            ) from error
        originals = copies.get(id(copies), [])  # deepcopy keeps a list of all the originals under this key
        self._unique = [
            (original, copies[id(original)], _state(original))
            for original in originals
            if type(original).__eq__ is object.__eq__  # type: ignore[comparison-overlap]  # mypy binds the first
        ]

    def value(self) -> Any:
        """Return the value to pass to the check. Call this after the program has finished."""
        unchanged = {}
        for original, copy, state in self._unique:
            if _state(original) == state:
                unchanged[id(copy)] = original
            else:
                warnings.warn(
                    f"work() changes a {type(original).__name__} after it has promised it, so check() gets a copy,"
                    " which `in` and `==` do not take for the original: give the class an __eq__, or yield plain data",
                    stacklevel=1,
                )
        return deepcopy(self._copy, unchanged) if unchanged else self._copy


class _Pickler(pickle.Pickler):
    """A pickler that also accepts classes and functions defined locally in a test."""

    def persistent_id(self, obj: Any) -> int | None:
        return id(obj) if isinstance(obj, type | FunctionType) else None


def _state(obj: Any) -> bytes | None:
    """Return a fingerprint that changes when the object is mutated, or None if the object cannot be pickled."""
    state = io.BytesIO()
    try:
        _Pickler(state).dump(obj)
    except Exception:
        return None
    return state.getvalue()


# --- running the trials -----------------------------------------------------------------------------------------------

type Work = Callable[[Path], Any]
type Check = Callable[[Path, list[Any]], Any]

LOGS = {"posix": PosixLog, "ext4": Ext4Log}
REFUSALS = {"fail": errno.EIO, "full": errno.ENOSPC}
STILL_WRITING = "a thread of work() is still writing: join it before work() returns"

_only_one = threading.Lock()


@attrs.frozen
class CrashStats:
    """Statistics of a `check_crash_safety` run that found no violation."""

    calls: int
    promises: int
    losses: int
    """The number of distinct states after a power loss that were checked."""
    failures: int
    """The number of runs in which a call failed or the disk was full."""
    cut_short: bool = False
    """Whether there were more cases than `examples` allows."""

    def __str__(self) -> str:
        hint = "; raise `examples` to try the remaining cases" if self.cut_short else ""
        return (
            f"{counted(self.calls, 'call')}, {counted(self.promises, 'promise')}:"
            f" kept in {counted(self.losses, 'state')} after a power loss,"
            f" and in {counted(self.failures, 'run')} in which a call failed or the disk was full{hint}"
        )


def check_crash_safety(
    work: Work,
    check: Check,
    *,
    disk: Literal["posix", "ext4"] = "posix",
    timeout: float = 10.0,
    examples: int = 2000,
    seed: int = 0,
    replay: str | None = None,
) -> CrashStats:
    """Run `work(directory)`, then `check(directory, promised)` on each state in which a fault may leave its files.

    `work` is the unmodified program, which writes files below an empty directory. Each value that it yields is promised
    from that point on; if it does not yield, its return value is promised. `check` restarts the program and raises an
    exception if a promise is broken, which is reported as `CheckFailed`.

    The states tried are those after a power loss at any point, after a failure of each call, and after the disk fills
    up; the latter two are combined with a power loss. `disk="ext4"` assumes the guarantees of ext4, which are stronger
    than those of POSIX.

    `replay` reruns the one case that a failure printed. `examples` limits the number of cases; if there are more,
    `seed` selects among them.

    A fault must not make the program hang. `work` and `check` each get `timeout` seconds, plus four times what both
    took without a fault (in a replay, only `timeout`). The limit uses SIGALRM, so it does not apply outside the main
    thread or at a debugger prompt. `math.inf` leaves that signal to the program.

    Promises are deep-copied, and one that cannot be copied raises `TypeError`. An object without `__eq__`, such as a
    sentinel, reaches `check` itself, also inside a container. If `work` mutates it later, `check` gets the copy, with a
    warning.

    The directory is in /dev/shm if that has 1 GiB free and TMPDIR is not set. The model has these limits:

    - Of a write with more than eight pages, only the first, the last and six random ones are lost in turn.
    - A synchronous write, as with O_SYNC, is never torn.
    - Timestamps and inode numbers are not preserved across the power loss.
    - A sync by `mmap.flush`, a child process or a C library does not count. A failure report mentions the first two.
    - `from os import fsync` is intercepted, but a reference stored elsewhere, as in a class attribute, is not.
    - A change that bypasses Python's file functions is detected only by the file's contents and times. One that leaves
      both unchanged goes unnoticed, as does a file that is created and removed that way. In /dev/shm, a write through
      `mmap` to a page that was read before updates no timestamp.
    """
    __tracebackhide__ = True
    host.require_linux("crash testing", "run this test in a Linux container or virtual machine")
    if disk not in LOGS:
        raise ValueError(f"disk={disk!r}: choose one of {', '.join(map(repr, LOGS))}")
    search = _options.search(examples, seed, replay)
    if search.skipped:
        return CrashStats(0, 0, 0, 0)
    if not timeout > 0:
        raise ValueError(f"timeout={timeout}: choose more than 0 seconds, or math.inf for no limit")
    if not _only_one.acquire(blocking=False):
        raise RuntimeError("a crash test is already running: each watches the whole process, so run one at a time")
    watch, syncs = Watch(), UnseenSyncs()
    try:
        with (
            outside_loop(),  # the program may call `asyncio.run`
            tempfile.TemporaryDirectory(prefix="volgraph-", dir=_fast_temp_dir(), ignore_cleanup_errors=True) as above,
            patched_globally(watch.replacements() | syncs.replacements()),
        ):
            directory = os.path.join(os.path.realpath(above), "directory")
            trial = _Trial(work, check, watch, syncs, directory, LOGS[disk], search.examples, timeout)
            if search.replay:
                return trial.again(search.replay)
            stats = trial.all(random.Random(search.seed))
            if search.examples < examples and stats.cut_short:
                warnings.warn(f"the command line limits this check to {counted(search.examples, 'case')}", stacklevel=2)
            return stats
    finally:
        _only_one.release()


def _fast_temp_dir() -> str | None:
    """Return the fastest place for thousands of small temporary directories, or None for the default.

    This is /dev/shm, unless TMPDIR is set or /dev/shm is unwritable or short of space.
    """
    memory = "/dev/shm"
    if "TMPDIR" in os.environ or not os.access(memory, os.W_OK) or shutil.disk_usage(memory).free < 1 << 30:
        return None
    return memory


@attrs.define(eq=False)
class _Trial:
    work: Work
    check: Check
    watch: Watch
    syncs: UnseenSyncs
    directory: str
    kind: type[Log]
    calls_max: int
    seconds: float
    """The time limit for `work` or `check` after a fault."""
    _met: set[Any] = attrs.field(factory=set)
    _threads: list[threading.Thread] = attrs.field(factory=threading.enumerate)
    """The threads that existed before the program started."""

    def all(self, rng: random.Random) -> CrashStats:
        __tracebackhide__ = True
        began = time.monotonic()
        whole = self.run()
        if not whole.log.effects:
            raise ValueError(
                "work() has written nothing below its directory, so there is nothing to lose: pass the directory to the"
                " program"
            )
        every = range(1, whole.log.calls + 1)
        end = Loss(whole.log.calls)
        if error := self._fault(whole, end, is_first=True):
            error.add_note("this failed without any fault: `work` and `check` do not agree")
            raise error
        self.seconds += 4 * (time.monotonic() - began)  # do not mistake a slow program for a hung one
        self._met.add(self._key(whole, end))
        power = self._try(whole, losses(whole.log, every, rng), self.calls_max // 2)
        refusals = [(kind, number) for number in every for kind in REFUSALS]
        cut_short = power == self.calls_max // 2 or len(refusals) > self.calls_max // 8
        if len(refusals) > self.calls_max // 8:
            refusals = sorted(rng.sample(refusals, self.calls_max // 8))
        for refusal in refusals:
            run = self.run(*refusal)
            self._try(run, losses(run.log, [run.log.calls], rng), 4)
        return CrashStats(whole.log.calls, len(whole.promises), power, len(refusals), cut_short)

    def again(self, text: str) -> CrashStats:
        __tracebackhide__ = True
        refused = re.match(r"(fail|full) (\d+) ", text)
        run = self.run(refused[1], int(refused[2])) if refused else self.run()
        loss = read(text[refused.end() if refused else 0 :], run.log, [call.text for call in run.calls])
        durable = run.log.pinned(loss.calls)
        page = None if loss.page and loss.page.write in durable else loss.page
        self._judge(run, attrs.evolve(loss, lost=loss.lost - durable, page=page))
        return CrashStats(run.log.calls, len(run.promises), not refused, bool(refused))

    # --- running ------------------------------------------------------------------------------------------------------

    def run(self, refused: str = "", number: int = 0) -> Run:
        """Run the program in an empty directory. If `refused` is given, inject that fault at call `number`."""
        __tracebackhide__ = True
        self._empty()
        st = os.stat(self.directory)
        log = self.kind(Image({ROOT: InitialState(st.st_mode, (st.st_uid, st.st_gid))}))
        refusal = Refusal(number, REFUSALS[refused]) if refused else None
        run = Run(log, (refused, number) if refused else ())
        calls_max = 10 * number + 1000 if refused else sys.maxsize
        with (
            self.watch.following(self.directory, log, {st.st_ino: ROOT}, refusal, calls_max),
            self.syncs.noted_in(run.unseen_syncs),
            _errors_expected() if refused else nullcontext(),
            chdir(os.getcwd()),  # restores the working directory on exit
        ):
            run.calls = self.watch.calls
            promises = self._work(run)
        self._compare(run)
        run.promises = [(calls, promise.value()) for calls, promise in promises]
        return run

    def _work(self, run: Run) -> list[tuple[int, Promise]]:
        """Run `work` and return its promises, each with the number of calls that preceded it."""
        __tracebackhide__ = True
        promises = []
        try:
            with deadline(self.seconds if run.refusal else math.inf):
                for promise in _promises(self.work(Path(self.directory))):
                    promises.append((run.log.calls, Promise(promise)))
        except Overdue as error:
            end = Loss(len(run.calls))
            raise self._failure(overdue_report(run, end, error), run, end) from None
        except EndlessRetry:
            run.end = "retries forever"
        except (Exception, SystemExit) as error:
            if not run.refusal:
                raise
            run.end = f"exits with {type(error).__name__}: {error}"
        return promises

    def _compare(self, run: Run) -> None:
        """Raise `ValueError` if the directory does not match the log."""
        __tracebackhide__ = True
        with self._blaming_running_threads():
            contents = contents_of_directory(self.directory)
            for path in contents:
                self.watch.check_stamp(path, os.lstat(os.path.join(self.directory, path)))
        expected = contents_of_image(run.log.image(range(len(run.log.effects))))
        unobserved = differences(expected, contents) or sorted(self.watch.unseen)
        if unobserved:
            names = ", ".join(unobserved[:5]) + (" and others" if len(unobserved) > 5 else "")
            error = ValueError(
                f"{names}: changed without Python's file functions (by sqlite3, mmap, a child process, io.FileIO or a"
                " C library), so a power loss cannot be simulated\n"
                'hint: pass an open file: `with open(directory / "t.parquet", "wb") as file: table.to_parquet(file)`\n'
                "hint: if that is bypassed too, as by numpy.save, pass an io.BytesIO and write its bytes yourself\n"
                "hint: otherwise keep those files out of the directory, and test the rest"
            )
            if self._has_running_threads():
                error.add_note("or a thread that work() started is still writing")
            raise error

    def _empty(self) -> None:
        if os.path.lexists(self.directory):
            with self._blaming_running_threads():
                shutil.rmtree(self.directory)
        os.mkdir(self.directory)

    @contextmanager
    def _blaming_running_threads(self) -> Iterator[None]:
        try:
            yield
        except OSError as error:
            if self._has_running_threads():
                raise RuntimeError(STILL_WRITING) from error
            raise

    def _has_running_threads(self) -> bool:
        """Return whether the program has left a thread running."""
        return any(thread not in self._threads for thread in threading.enumerate())

    # --- checking -----------------------------------------------------------------------------------------------------

    def _try(self, run: Run, every: Iterator[Loss], calls_max: int) -> int:
        """Check up to `calls_max` cases that have not been seen before, and return how many were checked."""
        __tracebackhide__ = True
        tried = 0
        for loss in islice(every, 20 * calls_max):
            key = self._key(run, loss)
            if key not in self._met:
                self._met.add(key)
                self._judge(run, loss)
                tried += 1
                if tried == calls_max:
                    break
        return tried

    def _key(self, run: Run, loss: Loss) -> Any:
        """Return a key that is equal for two cases if `check` cannot distinguish them."""
        return frozenset(contents_of_image(loss.image(run.log)).items()), repr(run.promised(loss.calls))

    def _judge(self, run: Run, loss: Loss) -> None:
        __tracebackhide__ = True
        error = self._fault(run, loss)
        if error is None:
            return
        loss, error = self._shrink(run, loss, error)
        raise self._failure(failure_report(run, loss, error, self._does_ext4_keep_it(run, loss)), run, loss) from error

    def _failure(self, report: str, run: Run, loss: Loss) -> CheckFailed:
        replay = replay_of(run, loss)
        return CheckFailed(report.replace(f"{self.directory}/", ""), replay, replay_call("check_crash_safety", replay))

    def _does_ext4_keep_it(self, run: Run, loss: Loss) -> bool:
        """Return whether ext4 rules out this loss. Finding out requires running the program again."""
        if self.kind is Ext4Log or not loss.harmed:
            return False
        self.kind = Ext4Log
        log = self.run(*run.refusal).log
        return not is_legal(log, loss)

    def _fault(self, run: Run, loss: Loss, is_first: bool = False) -> BaseException | None:
        """Run `check` on the state after `loss`, and return the exception that it raised, or None.

        The first check has no deadline, because it measures how long a check normally takes.
        """
        __tracebackhide__ = True
        image = loss.image(run.log)
        self._empty()
        with self._blaming_running_threads():
            objects = rebuild(image, self.directory)
        log = Log(attrs.evolve(image, objects=dict(image.objects)))
        with self.watch.following(self.directory, log, objects), chdir(os.getcwd()):
            try:
                with deadline(math.inf if is_first else self.seconds):
                    answer = self.check(Path(self.directory), run.promised(loss.calls))
            except BaseException as error:
                # `Failed` is raised by pytest.fail and pytest.raises.
                if isinstance(error, (Exception, SystemExit)) or type(error).__name__ == "Failed":
                    return error
                raise
        if isawaitable(answer) or isasyncgen(answer):
            if isinstance(answer, CoroutineType):
                answer.close()
            raise TypeError("check() is async: call asyncio.run() in it")
        if answer is not None:
            raise TypeError(f"check() must raise an error, such as by `assert`; it returned {answer!r}")
        return None

    def _shrink(self, run: Run, loss: Loss, error: BaseException) -> tuple[Loss, BaseException]:
        """Shrink the loss to the effects that must be lost for the check to fail."""
        for number in sorted(loss.lost):  # in ascending order, so that dependencies are restored first
            less = attrs.evolve(loss, lost=loss.lost - {number})
            if is_legal(run.log, less) and (fault := self._fault(run, less)):
                loss, error = less, fault
        return loss, error


@contextmanager
def _errors_expected() -> Iterator[None]:
    """Silence the side effects of injected errors.

    These are exceptions in threads, log handlers and finalizers that close files, and warnings about unclosed files.
    """

    def nothing(_: Any) -> None: ...

    before = sys.unraisablehook, threading.excepthook, logging.raiseExceptions
    with warnings.catch_warnings():
        warnings.simplefilter("ignore", ResourceWarning)
        try:
            sys.unraisablehook, threading.excepthook, logging.raiseExceptions = nothing, nothing, False
            yield
        finally:
            sys.unraisablehook, threading.excepthook, logging.raiseExceptions = before


def _promises(answer: Any) -> Iterator[Any]:
    __tracebackhide__ = True
    if isinstance(answer, GeneratorType):
        yield from answer
    elif isasyncgen(answer):
        raise TypeError(
            "work() is async: make it a plain `def` that runs each step by asyncio.run(), or by the run() of one"
            " asyncio.Runner, and yields between the steps"
        )
    elif isawaitable(answer):
        if isinstance(answer, CoroutineType):
            answer.close()
        raise TypeError("work() is async: call asyncio.run() in it")
    else:
        yield answer
