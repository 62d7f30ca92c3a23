"""The running part of a `Follow` node: when rounds run, and what `status`, `heal` and `restore` get from it."""

import errno
import hashlib
import sqlite3
from collections.abc import AsyncIterator, Iterator, Sequence
from contextlib import asynccontextmanager, closing, contextmanager, suppress
from itertools import islice
from typing import NamedTuple

import anyio
import attrs

from volgraph.graph import (
    NULL_GFID,
    ROOT_LOC,
    Call,
    Flock,
    LockCommand,
    LockType,
    ObjectsChanged,
    ReplyFuture,
    Seams,
    SecretFile,
    State,
    Translator,
    children_first,
)
from volgraph.graph.admin import Diagnosable, Following
from volgraph.graph.following import Lag, RestorePoint, RestoreProgress, RestoreReport, RestoreRequest
from volgraph.graph.healing import HealItem, HealProgress, HealReport, HealRequest, NamedPath
from volgraph.graph.helpers import STEP_NS
from volgraph.graph.logs import best_effort, get_logger
from volgraph.graph.status import SPEC, Impact, Problem, Remedy, cause_of, one_line, remedies_of, with_remedies
from volgraph.graph.status.diagnosis import unchecked
from volgraph.graph.status.text import duration, lag_text
from volgraph.translators.common.encryption import Secret

from .cache import IndexCache
from .catalog import TIME_MAX, Catalog, Lane
from .changes import Changes
from .clocks import TOLERANCE_NS
from .helpers import paced, reason_of
from .restore import RESUME, Restore
from .retrieval import Check, restore_points
from .sender import RETRY_SECONDS_MAX, Sender, retry_seconds
from .state import SUMMARY_PREFIX, Summary
from .store import EMPTIED, MAY_BE_DAMAGED, NOT_OWNER, RESTORE, TARGET_FULL, Store, text_of
from .target import NO_SPACE, Target

log = get_logger("follow")

POLL_SECONDS = 30.0
"""The pause between rounds while something is left that no change will wake the follower for."""
RELIST_SECONDS = 86400.0
"""The longest interval between two checks of the target's listing."""
MEASURE_SECONDS = 3.0
"""The time that `status` may spend on a scan. If that is not enough, the lag is a lower bound."""
LISTED_MAX = 10_000
"""The number of paths that a heal report names."""
NAMED_MAX = 3
"""The number of skipped files that `status` names."""

SEND = Remedy("to send the changes now", ("volgraph", "heal", SPEC))
RETRY = Remedy("to try again now", ("volgraph", "heal", SPEC))


@attrs.frozen
class Settings:
    location: str
    """How messages name the target."""
    identity: str
    """Differs between targets, even if the spec gives them the same name."""
    scope: str
    """Differs if the same volume needs other objects on the target."""
    secret: SecretFile[Secret] | None
    exclude: Sequence[str]
    delay: float
    max_lag: float
    scan_interval: float
    rate: float
    keep: float
    misplaced: Sequence[Problem]
    """The nodes of a target volume that break the placement rule."""
    cache: IndexCache | None

    def store(self, target: Target, catalog: Catalog, seams: Seams) -> Store:
        keep_ns = int(min(self.keep * 1e9, TIME_MAX))
        return Store(target, self.location, catalog, seams, self.secret, keep_ns, self.cache)

    @contextmanager
    def temporary_store(self, target: Target, seams: Seams) -> Iterator[Store]:
        """Yield a store with a catalog of its own."""
        with _temporary_file_errors(), closing(Catalog()) as catalog:
            yield self.store(target, catalog, seams)


class _Obstacle(NamedTuple):
    """Why a change is left although the target replies. The fields are those of the note in a `Summary`."""

    text: str = ""
    cause: str = ""
    path: str = ""


@attrs.define(eq=False)
class _Heal:
    """A heal that waits for a round. It also gets the results of the background round that precedes its own."""

    request: HealRequest
    report: HealReport = attrs.field(factory=HealReport)


def _digest(text: str) -> str:
    return hashlib.sha256(text.encode()).hexdigest()[:12]


@contextmanager
def _temporary_file_errors() -> Iterator[None]:
    """Raise the errors of a catalog as EIO."""
    try:
        yield
    except sqlite3.Error as error:
        raise OSError(errno.EIO, f"cannot use a temporary file: {error}") from None


class Follower(Following, Diagnosable):
    def __init__(self, node: Translator, target: Target, changes: Changes, settings: Settings) -> None:
        self._node, self._child, self._clock = node, node.child, node.seams.clock
        self._target, self._changes, self._settings = target, changes, settings
        self._summary_key = SUMMARY_PREFIX + _digest(settings.identity)
        self._scope = _digest(settings.scope)
        self._summary: Summary | None = None
        self._stored: Summary | None = None
        self._knows_summary = False
        """False until the stored summary has been read. Until then, `_summary` holds at most a failure."""
        self._has_finished_a_round = False
        self._remedies: Sequence[Remedy] = ()
        self._turn = anyio.Lock()
        """Held during a scan, a round or a restore."""
        self._background = anyio.CancelScope()
        self._heals: list[_Heal] = []
        self._scanned_at = self._listed_at = self._clock.monotonic()
        self._begin()

    def _begin(self) -> None:
        self._catalog = Catalog()
        self._index = store = self._settings.store(self._target, self._catalog, self._node.seams)
        self._sender = Sender(self._child, store, self._changes, self._settings.exclude)
        self._sender.rate = lambda: min([self._settings.rate, *(heal.request.rate for heal in self._heals)])
        self._sender.on_sent = self._report_sent

    def close(self) -> None:
        self._target.close()
        self._catalog.close()

    def state_changed(self) -> None:
        self._sender.state_changed()
        self._changes.news.resolve(None)

    # --- rounds -------------------------------------------------------------------------------------------------------

    async def run(self) -> None:
        """Run rounds until cancelled: after each change, and with growing pauses after failures."""
        failures = 0
        while True:
            await self._clock.sleep(max(self._settings.delay, retry_seconds(failures - 1) if failures else 0))
            self._changes.news = ReplyFuture()
            has_run = False
            if self._child.state is State.UP:
                with anyio.CancelScope() as self._background:
                    async with self._turn:
                        has_run = await self._round()
            failures = failures + 1 if self._summary and self._summary.error and has_run else 0
            if not failures and self._changes.since is None:
                is_done = has_run and not self._catalog.todo_count and not self._sender.doubt
                await self._clock.within(self._idle_seconds() if is_done else POLL_SECONDS, self._changes.news)

    def _idle_seconds(self) -> float:
        """Return the time until a round is due without a change."""
        now = self._clock.monotonic()
        due = [self._scanned_at + self._settings.scan_interval, self._listed_at + RELIST_SECONDS, self._sender.prune_at]
        if self._sender.scanner.failure:
            due.append(now + RETRY_SECONDS_MAX)
        return max(min(due) - now, 0)

    async def _round(self, request: HealRequest | None = None) -> bool:
        """Run one round and record its outcome. Return False if another client of the volume is running one."""
        try:
            summary = await self._load_summary()
            async with self._exclusively() as is_ours:
                if is_ours:
                    await self._send(summary, request)
                return is_ours
        except OSError as error:
            await self._failed(
                reason_of(error), TARGET_FULL if error.errno in NO_SPACE else cause_of(error), remedies_of(error)
            )
        except sqlite3.Error as error:
            self._catalog.close()
            self._begin()
            await self._failed(f"cannot use a temporary file: {error}", "", [Remedy("free some space, or set TMPDIR")])
        except Exception:  # whatever goes wrong with the copy, the volume stays available
            log.exception("%s: a round failed", self._node.name)
            await self._failed("unexpected error; see the log", "", ())
        return True

    async def _load_summary(self) -> Summary:
        if self._summary is None or not self._knows_summary:
            self._summary = self._stored = await Summary.read(self._child, self._summary_key)
            self._knows_summary = True
        self._sender.scanner.sent_until = self._summary.began
        return self._summary

    @asynccontextmanager
    async def _exclusively(self) -> AsyncIterator[bool]:
        """Take turns with the other clients of the same servers. Local bricks have only one process."""
        if not any(node.remote for node in children_first(self._child)):
            yield True
            return
        call = Call(lk_owner=bytes(self._node.seams.new_gfid()[8:]), client=self._summary_key)

        async def lock(kind: LockType) -> None:
            await self._child.inodelk(call, self._summary_key, ROOT_LOC, LockCommand.SET, Flock(kind))

        is_ours = False
        try:
            with suppress(BlockingIOError):
                await lock(LockType.WRITE)
                is_ours = True
            yield is_ours
        finally:
            unlocked = self._node.tasks.start(lock(LockType.UNLOCK))  # also after a cancelled request for the lock
        with best_effort(log):
            await unlocked

    async def _send(self, before: Summary, request: HealRequest | None) -> None:
        sender, catalog, now = self._sender, self._catalog, self._clock.monotonic()
        is_full = request is not None or now >= self._scanned_at + self._settings.scan_interval
        if is_full:
            sender.scanner.start_over()
            self._scanned_at = now
        if request is not None:
            sender.is_loaded = False
        began = self._clock.time_ns()
        await self._clock.sleep(STEP_NS / 1e9)  # any change that the scan misses then has a ctime after `began`
        relist = is_full or now >= self._listed_at + RELIST_SECONDS
        await sender.round(verify=request is not None and request.verify, retry=request is not None, relist=relist)
        if relist:
            self._listed_at = now
        if before.since and not self._has_finished_a_round:
            async for todo in paced(catalog.skipped()):
                catalog.set_todo(todo.path, todo._replace(since=min(todo.since, before.since)))
        if before.error:
            log.warning("%s: %s is reachable again", self._node.name, self._settings.location)
        unscanned_since = (before.since or began) if sender.scanner.failure else 0
        left = (catalog.todo_count, catalog.todo_bytes, unscanned_since or catalog.oldest_todo() or 0)
        history_bytes = before.history_bytes if sender.doubt else catalog.retained_bytes  # in doubt it is not counted
        note = next(self._obstacles(), _Obstacle(sender.scanner.failure))
        self._summary = Summary(
            began,
            *left,
            *note,
            history_bytes,
            scope=self._scope,
            highest_label=self._index.history.highest_label,
            skew=self._index.skew,
            is_expiry_held=self._index.is_expiry_held,
        )
        self._remedies, self._has_finished_a_round = (), True
        # An idle round writes nothing. The write would wake the followers of other clients, and theirs this one.
        if is_full or sender.done or self._stored != attrs.evolve(self._summary, began=(self._stored or before).began):
            await self._save_summary()

    async def _failed(self, error: str, cause: str, remedies: Sequence[Remedy]) -> None:
        before = self._summary or Summary()
        if not before.error or cause != before.cause:
            log.warning("%s", one_line(self._failure_text(error), remedies))
        failed_at = before.failed_at or self._clock.time_ns()
        self._summary, self._remedies = attrs.evolve(before, error=error, cause=cause, failed_at=failed_at), remedies
        if self._summary != self._stored:
            await self._save_summary()

    async def _save_summary(self) -> None:
        """With a replica offline the write could end in a conflict on the root, so the old summary stays.

        So does one that could not be read: it shows that the target has had a copy, and since when changes are unsent.
        """
        if self._summary is not None and self._knows_summary and not self._sender.is_degraded:
            with best_effort(log):
                await self._summary.write(self._child, self._summary_key)
                self._stored = self._summary

    # --- status -------------------------------------------------------------------------------------------------------

    async def investigate(self) -> Sequence[Problem]:
        """Scan, so that `lag` is current, and return a failure that needs the operator. The target is not asked."""
        if self._child.state is State.UP and not self._turn.locked():
            with anyio.move_on_after(MEASURE_SECONDS), _temporary_file_errors():
                async with self._turn:
                    await self._load_summary()
                    await self._sender.survey()
        return [problem for problem in (*self._failure(), *self._held_back()) if problem.impact is not Impact.NOTICE]

    def lag(self) -> Lag:
        catalog, summary, scanner = self._catalog, self._summary or Summary(), self._sender.scanner
        is_in_catalog = self._has_finished_a_round and not scanner.failure
        left = Summary() if is_in_catalog else summary
        objects = max(catalog.todo_count, left.objects, len(self._changes.recorded))
        times = (catalog.oldest_todo(), self._changes.since, left.since, summary.failed_at)
        now = self._clock.time_ns()
        is_current = summary.scope == self._scope and (self._has_finished_a_round or not self._sender.doubt)
        return Lag(
            target=self._settings.location,
            in_sync=scanner.is_complete and is_current and not (objects or any(times) or self._sender.has_unsaved_rows),
            seconds=max(now - min(filter(None, times), default=now), 0) / 1e9,
            bytes=max(catalog.todo_bytes, left.bytes),
            objects=objects,
            history_bytes=summary.history_bytes,
        )

    def diagnose(self) -> Sequence[Problem]:
        name, summary, lag = self._node.name, self._summary or Summary(), self.lag()
        problems = list(self._failure())
        if lag.seconds > self._settings.max_lag:
            message = f"{name} is {lag_text(lag)}, more than its max-lag of {duration(self._settings.max_lag)}"
            problems.append(Problem("lagging", name, message, () if summary.error else (SEND,)))
        return [*problems, *self._held_back(), *self._clock_notices(), *self._settings.misplaced]

    def _clock_notices(self) -> Iterator[Problem]:
        name, location, summary = self._node.name, self._settings.location, self._summary or Summary()
        check = Remedy("check the date and time of this machine")
        if (behind := (summary.highest_label or summary.began) - self._clock.time_ns()) > TOLERANCE_NS:
            message = f"{name}: the clock is {duration(behind / 1e9)} behind the index on {location}"
            listing = ("volgraph", "restore", "--list", "--from", name, SPEC)
            remedies = check, Remedy("if they are right, some states have wrong dates; to see them", listing)
            yield Problem("clock-behind", name, message, remedies, Impact.NOTICE)
        if summary.skew:
            offset = f"{duration(abs(summary.skew) / 1e9)} {'ahead of' if summary.skew > 0 else 'behind'}"
            message = f"{name}: the clock of {location} was {offset} the sender's when they were last compared"
            yield Problem("target-clock", name, message, (Remedy("check both clocks"),), Impact.NOTICE)
        if summary.is_expiry_held:
            message = f"{name} holds expiry back: no second clock confirms that its oldest versions are older than keep"
            lower = Remedy(f"they expire later; to give up history now, lower option keep of {name} (0 frees all)")
            yield Problem("expiry-held-back", name, message, (check, lower), Impact.NOTICE)

    def _held_back(self) -> Iterator[Problem]:
        name, summary = self._node.name, self._summary or Summary()
        if failure := self._sender.scanner.failure:  # each survey scans twice, so it has been retried
            yield unchecked(name, f"{name} {failure}")
        is_news = summary.note not in ("", failure)
        saved = [_Obstacle(summary.note, summary.note_cause, summary.note_path)] if is_news else []
        for text, cause, path in self._obstacles() if self._sender.is_loaded else saved:
            impact = Impact.DEGRADED if cause else Impact.NOTICE
            yield Problem(cause or "held-back", name, f"{name} {text}", self._remedies_for(cause, path), impact)

    def _remedies_for(self, cause: str, path: str = "") -> tuple[Remedy, ...]:
        name = self._node.name
        if cause == TARGET_FULL:
            return *self._space_remedies(self._sender.doubt), RETRY
        if cause == MAY_BE_DAMAGED:
            restore = ("volgraph", "restore", "--from", name, "--to", "/restored", f"{SPEC}:{path or '/PATH'}")
            touch = Remedy("if the file is right, as after a write through mmap, touch it to have it sent")
            return Remedy("to compare it with the off-site copy", restore), touch
        if cause == EMPTIED:
            accept = Remedy.run("otherwise, to fill it again", "accept", name)
            return Remedy("if its disk is not mounted, mount it"), accept
        return (RESTORE,) if cause == NOT_OWNER else ()

    def _space_remedies(self, doubt: str = "") -> Iterator[Remedy]:
        """Yield the ways to free a full target. Ransomware may have filled it, so a check precedes any expiry."""
        name = self._node.name
        yield Remedy(f"add space to {self._settings.location}")
        if doubt:
            yield Remedy(f"no space can be freed there while {doubt}: fix that first")
        elif self._settings.keep:
            check = "or give up history, but first check that the volume's files are intact; to see when they changed"
            yield Remedy(check, ("volgraph", "restore", "--list", "--from", name, SPEC))
            yield Remedy(
                f"if they are intact, lower option keep of {name} (0 frees all) and reload any running process"
            )
        else:
            yield Remedy("or, remove or exclude files")

    def _failure(self) -> Iterator[Problem]:
        """Yield the failure of the last round. One that time may cure is only a notice, until the lag is too long."""
        if (summary := self._summary) is not None and summary.error:
            remedies = self._remedies or self._remedies_for(summary.cause) or [RETRY]
            code, impact = summary.cause or "not-sent", Impact.DEGRADED if summary.cause else Impact.NOTICE
            yield Problem(code, self._node.name, self._failure_text(summary.error), tuple(remedies), impact)

    def _failure_text(self, error: str) -> str:
        location = self._settings.location
        return f"{self._node.name} cannot send{'' if location in error else f' to {location}'}: {error}"

    def _obstacles(self) -> Iterator[_Obstacle]:
        """Yield a few obstacles of each kind. Those that need the operator come first."""
        catalog, sender = self._catalog, self._sender
        todos = [*islice(catalog.skipped_for(TARGET_FULL), 1), *islice(catalog.skipped_for(MAY_BE_DAMAGED), NAMED_MAX)]
        todos += [todo for todo in islice(catalog.skipped(), NAMED_MAX) if not todo.cause]
        for todo in todos:
            path = "/" + text_of(todo.path)
            yield _Obstacle(f"has not sent {path}: {todo.reason}", todo.cause, path if todo.cause else "")
        if sender.doubt and next(catalog.todos(Lane.REMOVED), None):
            yield _Obstacle(f"holds deletions back: {sender.doubt}")

    # --- heal ---------------------------------------------------------------------------------------------------------

    def progress(self) -> HealProgress | None:
        if not self._heals:
            return None
        done, sent, waiting = self._sender.done, self._sender.sent_bytes, self._catalog.todo_count
        return HealProgress(done, done + waiting, bytes=sent) if done + waiting else HealProgress(0, 1)

    async def catch_up(self, request: HealRequest) -> HealReport:
        self._heals.append(heal := _Heal(request))
        try:
            async with self._turn:
                while not await self._round(request):
                    await self._clock.sleep(1.0)
        finally:
            self._heals.remove(heal)
        report, summary = heal.report, self._summary or Summary()
        if report.unlisted:
            report.healed.append(self._item(b"", f"and {report.unlisted:,} more"))
            report.unlisted = 0
        if error := summary.error or self._sender.scanner.failure:
            report.failed.append(self._item(b"", error))
        report.pending += [self._item(each.path, each.reason) for each in islice(self._catalog.skipped(), LISTED_MAX)]
        held = islice(self._catalog.todos(Lane.REMOVED), LISTED_MAX if self._sender.doubt else 0)
        report.pending += [self._item(each.path, f"not deleted: {self._sender.doubt}") for each in held]
        return report

    async def accept_target(self) -> None:
        async with self._turn:
            self._sender.is_loaded = False
            await self._sender.claim(again=True)
            await self._forget_rounds()

    async def _forget_rounds(self) -> None:
        """Drop what is known about the target, which has just become this volume's."""
        self._sender.is_loaded, self._remedies, self._summary = False, (), Summary()
        self._knows_summary = True
        await self._save_summary()

    def _report_sent(self, path: bytes) -> None:
        if path:
            for heal in self._heals:
                if len(heal.report.healed) < LISTED_MAX:
                    heal.report.healed.append(item := self._item(path))
                    heal.request.progress(HealReport([item]))
                else:
                    heal.report.unlisted += 1

    def _item(self, path: bytes, reason: str = "") -> HealItem:
        return HealItem(NULL_GFID, (self._node.name,), reason=reason, path=NamedPath(b"/" + path))

    # --- restore ------------------------------------------------------------------------------------------------------

    async def restore(self, request: RestoreRequest, progress: RestoreProgress) -> RestoreReport:
        if request.check:
            async with self._turn:  # a round would replace and delete objects meanwhile
                with self._separate_store() as store:
                    store.cache = None  # a check parses everything, and writes nothing
                    return await Check(self._child, store, request, progress).run()
        if self._settings.keep and not self._heals:  # without history, an upload could replace what is wanted
            await self._sender.drain()
        self._background.cancel()  # the round may take days, or be about to delete what is wanted
        async with self._turn:
            try:
                with self._separate_store() as store:
                    report = await Restore(self._child, store, request, progress).run()
            except OSError as error:
                if cause_of(error) == TARGET_FULL:
                    with_remedies(error, [*self._space_remedies(), RESUME])
                raise
            finally:
                self._changes.record_everything()
                self._node.rise(ObjectsChanged(self._node))
            if report.took_over:
                await self._forget_rounds()
            return report

    async def restore_points(self, path: bytes) -> list[RestorePoint]:
        with self._separate_store() as store:
            return await restore_points(store, path)

    @contextmanager
    def _separate_store(self) -> Iterator[Store]:
        with self._settings.temporary_store(self._target, self._node.seams) as store:
            store.new_keys.update(self._index.new_keys)
            yield store
