"""Does a program that writes files keep its promises, whatever happens to the disk?"""

from __future__ import annotations

import errno
import logging
import math
import os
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
from inspect import isasyncgen, isawaitable
from itertools import islice
from pathlib import Path
from types import CoroutineType, GeneratorType
from typing import Any, Literal, TypeAlias

import attrs

from .. import asked
from ..broken import Broken
from .calls import GoesOnForever, Refusal
from .deadline import Overdue, deadline
from .ext4 import Ext4Log
from .folder import contents_of_folder, contents_of_image, differences
from .losses import Loss, is_legal, losses, read
from .model import ROOT, Born, Image, Log
from .posix import PosixLog
from .promise import Promise
from .rebuild import rebuild
from .stand_ins import standing_in
from .story import Run, replay_of, told, told_overdue
from .unseen_syncs import UnseenSyncs
from .watch import Watch

Work: TypeAlias = Callable[[Path], Any]
Check: TypeAlias = Callable[[Path, list[Any]], Any]

LOGS = {"posix": PosixLog, "ext4": Ext4Log}
REFUSALS = {"fail": errno.EIO, "full": errno.ENOSPC}
STILL_WRITING = "a thread of work() is still writing: end it before work() ends, as by join()"

_only_one = threading.Lock()


@attrs.frozen
class Survived:
    """What was tried."""

    calls: int
    promises: int
    losses: int
    """Different states after a loss of power."""
    failures: int
    """Runs in which a call failed, or the disk was full."""
    cut_short: bool = False
    """There was more to try than `most` allows."""

    def __str__(self) -> str:
        return (
            f"{self.calls} calls, {self.promises} promises: kept in {self.losses} states after a loss of power,"
            f" and in {self.failures} runs in which a call failed or the disk was full"
            + "; there is more to try, with a greater `most`"
            * self.cut_short
        )


def survives(
    work: Work,
    check: Check,
    *,
    disk: Literal["posix", "ext4"] = "posix",
    replay: str = "",
    seed: int = 0,
    most: int = 2000,
    timeout: float = 10.0,
) -> Survived:
    """Run `work(folder)`, and `check(folder, promised)` on all that may be left of its files.

    `work` is the program as it is: it writes files below an empty folder. What it yields is promised from then on;
    without a `yield`, what it returns is. `check` starts the program anew, and raises if a promise is broken.

    Tried are the states of the folder after a loss of power at any moment, the same after each call that fails, and
    after the disk is full. `disk="ext4"` keeps what ext4 keeps, which is more than POSIX promises.

    `replay` tries one case again, as a failure prints it. `check` is called at most `most` times; if there is more to
    try, `seed` decides what.

    A fault must not block the program: `work` and `check` fail if they take `timeout` seconds more than usual.
    """
    __tracebackhide__ = True
    if disk not in LOGS:
        raise ValueError(f"disk={disk!r}: choose one of {', '.join(map(repr, LOGS))}")
    if not asked.begin_search():
        return Survived(0, 0, 0, 0)
    replay = asked.replay or replay
    seed = seed if asked.seed is None else asked.seed
    is_cut = asked.scenes is not None and asked.scenes < most
    most = most if asked.scenes is None else asked.scenes
    if most < 1:
        raise ValueError(f"most={most} would try nothing: choose 1 or more")
    if not timeout > 0:
        raise ValueError(f"timeout={timeout}: choose more than 0 seconds, or math.inf for no limit")
    if not _only_one.acquire(blocking=False):
        raise RuntimeError("survives() is running already: it watches the whole process, so run one after the other")
    watch, syncs = Watch(), UnseenSyncs()
    try:
        with (
            tempfile.TemporaryDirectory(prefix="survives-", dir=_quick(), ignore_cleanup_errors=True) as above,
            standing_in(watch.stand_ins() | syncs.stand_ins()),
        ):
            folder = os.path.join(os.path.realpath(above), "folder")
            trial = _Trial(work, check, watch, syncs, folder, LOGS[disk], most, timeout)
            if replay:
                return trial.again(replay)
            survived = trial.all(random.Random(seed))
            if is_cut and survived.cut_short:
                warnings.warn(f"--volgraph-scenes={most} has cut survives() short: there is more to try", stacklevel=2)
            return survived
    finally:
        _only_one.release()


def _quick() -> str | None:
    """Where thousands of small folders are made and removed fastest: in memory, unless TMPDIR names another place."""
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
    folder: str
    kind: type[Log]
    most: int
    seconds: float
    """So long `work` or `check` may take after a fault."""
    _met: set[Any] = attrs.field(factory=set)
    _threads: list[threading.Thread] = attrs.field(factory=threading.enumerate)
    """Those that ran before the program."""

    def all(self, rng: random.Random) -> Survived:
        __tracebackhide__ = True
        began = time.monotonic()
        whole = self.run()
        if not whole.log.effects:
            raise ValueError(
                "work() has written nothing below the folder that it gets, so there is nothing to lose: hand the folder"
                " on to the program"
            )
        every = range(1, whole.log.calls + 1)
        end = Loss(whole.log.calls)
        if error := self._fault(whole, end, is_first=True):
            error.add_note("survives: nothing was lost yet, and no call failed: `work` and `check` do not agree")
            raise error
        self.seconds += 4 * (time.monotonic() - began)  # a slow program is no blocked one
        self._met.add(self._key(whole, end))
        power = self._try(whole, losses(whole.log, every, rng), self.most // 2)
        refusals = [(kind, number) for number in every for kind in REFUSALS]
        cut_short = power == self.most // 2 or len(refusals) > self.most // 8
        if len(refusals) > self.most // 8:
            refusals = sorted(rng.sample(refusals, self.most // 8))
        for refusal in refusals:
            run = self.run(*refusal)
            self._try(run, losses(run.log, [run.log.calls], rng), 4)
        return Survived(whole.log.calls, len(whole.promises), power, len(refusals), cut_short)

    def again(self, text: str) -> Survived:
        __tracebackhide__ = True
        refused = re.match(r"(fail|full) (\d+) ", text)
        run = self.run(refused[1], int(refused[2])) if refused else self.run()
        loss = read(text[refused.end() if refused else 0 :], run.log, [call.text for call in run.calls])
        durable = run.log.pinned(loss.calls)
        page = None if loss.page and loss.page.write in durable else loss.page
        self._judge(run, attrs.evolve(loss, lost=loss.lost - durable, page=page))
        return Survived(run.log.calls, len(run.promises), not refused, bool(refused))

    # --- running ------------------------------------------------------------------------------------------------------

    def run(self, refused: str = "", number: int = 0) -> Run:
        """Run the program in an empty folder, and let a call fail."""
        __tracebackhide__ = True
        self._empty()
        st = os.stat(self.folder)
        log = self.kind(Image({ROOT: Born(st.st_mode, (st.st_uid, st.st_gid))}))
        refusal = Refusal(number, REFUSALS[refused]) if refused else None
        run = Run(log, (refused, number) if refused else ())
        most = 10 * number + 1000 if refused else sys.maxsize
        with (
            self.watch.following(self.folder, log, {st.st_ino: ROOT}, refusal, most),
            self.syncs.noted_in(run.unseen_syncs),
            _errors_expected() if refused else nullcontext(),
            chdir(os.getcwd()),  # back to it at the end
        ):
            run.calls = self.watch.calls
            promises = self._work(run)
        self._compare(run)
        run.promises = [(calls, promise.value()) for calls, promise in promises]
        return run

    def _work(self, run: Run) -> list[tuple[int, Promise]]:
        """Each promise, with the number of calls before it."""
        __tracebackhide__ = True
        promises = []
        try:
            with deadline(self.seconds if run.refusal else math.inf):
                for promise in _promises(self.work(Path(self.folder))):
                    promises.append((run.log.calls, Promise(promise)))
        except Overdue as error:
            end = Loss(len(run.calls))
            raise self._broken(told_overdue(run, end, error), run, end) from None
        except GoesOnForever:
            run.end = "tries again for ever"
        except (Exception, SystemExit) as error:
            if not run.refusal:
                raise
            run.end = f"ends with {type(error).__name__}: {error}"
        return promises

    def _compare(self, run: Run) -> None:
        """ValueError if the folder is not as the log says."""
        __tracebackhide__ = True
        with self._undisturbed():
            there = contents_of_folder(self.folder)
            for path in there:
                self.watch.look_at(path, os.lstat(os.path.join(self.folder, path)))
        expected = contents_of_image(run.log.image(range(len(run.log.effects))))
        strange = differences(expected, there) or sorted(self.watch.unseen)
        if strange:
            names = ", ".join(strange[:5]) + " and others" * (len(strange) > 5)
            error = ValueError(
                f"{names}: changed past Python's file functions, by sqlite3, mmap, a child process, io.FileIO or a"
                " library in C. survives() cannot know what a loss of power does to such a file. Give the library an"
                ' open file: `with open(folder / "t.parquet", "wb") as file: table.to_parquet(file)`. If it writes past'
                " an open file too, as numpy.save does, give it an io.BytesIO, and write the bytes of that to the file"
                " yourself. If it takes neither, keep its files out of the folder, and test the rest"
            )
            if self._goes_on():
                error.add_note("survives: or a thread that work() has left behind is still writing")
            raise error

    def _empty(self) -> None:
        if os.path.lexists(self.folder):
            with self._undisturbed():
                shutil.rmtree(self.folder)
        os.mkdir(self.folder)

    @contextmanager
    def _undisturbed(self) -> Iterator[None]:
        try:
            yield
        except OSError as error:
            if self._goes_on():
                raise RuntimeError(STILL_WRITING) from error
            raise

    def _goes_on(self) -> bool:
        """The program has left a thread behind."""
        return any(thread not in self._threads for thread in threading.enumerate())

    # --- judging ------------------------------------------------------------------------------------------------------

    def _try(self, run: Run, every: Iterator[Loss], most: int) -> int:
        """The number of cases that were new."""
        __tracebackhide__ = True
        tried = 0
        for loss in islice(every, 20 * most):
            key = self._key(run, loss)
            if key not in self._met:
                self._met.add(key)
                self._judge(run, loss)
                tried += 1
                if tried == most:
                    break
        return tried

    def _key(self, run: Run, loss: Loss) -> Any:
        """Equal for two cases if a check cannot tell them apart."""
        return frozenset(contents_of_image(loss.image(run.log)).items()), repr(run.promised(loss.calls))

    def _judge(self, run: Run, loss: Loss) -> None:
        __tracebackhide__ = True
        error = self._fault(run, loss)
        if error is None:
            return
        loss, error = self._smaller(run, loss, error)
        raise self._broken(told(run, loss, error, self._does_ext4_keep_it(run, loss)), run, loss) from error

    def _broken(self, story: str, run: Run, loss: Loss) -> Broken:
        replay = replay_of(run, loss)
        return Broken(story.replace(f"{self.folder}/", ""), replay, f"survives(..., replay={replay!r})")

    def _does_ext4_keep_it(self, run: Run, loss: Loss) -> bool:
        """Run the program again to see whether the loss is legal on ext4, too."""
        if self.kind is Ext4Log or not loss.harmed:
            return False
        self.kind = Ext4Log
        log = self.run(*run.refusal).log
        return not is_legal(log, loss)

    def _fault(self, run: Run, loss: Loss, is_first: bool = False) -> BaseException | None:
        """What the check says of the folder. The first one has no deadline: it shows how long a check takes."""
        __tracebackhide__ = True
        image = loss.image(run.log)
        self._empty()
        with self._undisturbed():
            objects = rebuild(image, self.folder)
        log = Log(attrs.evolve(image, objects=dict(image.objects)))
        with self.watch.following(self.folder, log, objects), chdir(os.getcwd()):
            try:
                with deadline(math.inf if is_first else self.seconds):
                    answer = self.check(Path(self.folder), run.promised(loss.calls))
            except BaseException as error:
                # Failed: by pytest.fail and pytest.raises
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

    def _smaller(self, run: Run, loss: Loss, error: BaseException) -> tuple[Loss, BaseException]:
        """Leave out what need not be lost for the check to fail."""
        for number in sorted(loss.lost):  # what it needs comes before
            less = attrs.evolve(loss, lost=loss.lost - {number})
            if is_legal(run.log, less) and (fault := self._fault(run, less)):
                loss, error = less, fault
        return loss, error


@contextmanager
def _errors_expected() -> Iterator[None]:
    """Say nothing of errors that end a thread, a line of a log or the closing of a file, nor of files that they leave
    open."""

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
