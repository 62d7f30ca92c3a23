"""Events: records of the `volgraph` logger that carry structured fields in `record.facts`.

Each event is one record, so the terminal, a log file and `--on-event` all report the same.

| event | facts |
|---|---|
| lost | mirror, copy, reason |
| back | mirror, copy |
| kept-out | mirror, copy, reason, command |
| down | volume, reason |
| up | volume |
| healed | mirror, copies, count, paths |
| removed | mirror, copy, count |
| conflict | mirror, path, reason, command; for those beyond the first 20 of a heal: mirror, count, command |
| versions | mirror, count, command |
| strays | mirror, count, paths, command |
| failing | mirror, path, reason |
| verified | mirror, healed, conflicts |
"""

import logging
import os
import posixpath
import select
import sys
import threading
import time
from collections import Counter, deque
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, contextmanager, suppress
from functools import partial

import anyio
import attrs
from anyio import run_process  # anyio would import its module at the first event, which may be the loss of a disk
from attrs import define, field, frozen

from volgraph.graph import Gfid, Graph, ReplyFuture, Translator
from volgraph.graph.admin import SelfHealing
from volgraph.graph.healing import Conflict, HealItem, HealReport
from volgraph.graph.host import IS_WINDOWS, fsdecode
from volgraph.graph.logs import best_effort, get_logger, visible
from volgraph.graph.status import SPEC, Code, Problem, Remedy, SpecWords, hint, one_line
from volgraph.graph.status.text import counted
from volgraph.graph.walk import WalkBudget, fill_heal_paths

from ..admin.health import LIST_CONFLICT_COPIES, LIST_CONFLICTS, conflict_copies_notice
from ..admin.pools import unknown_to_unify
from ..admin.report import mirrors_up
from ..text import raw_writer

log = get_logger()


def log_event(level: int, text: str, event: str, **facts: str) -> None:
    """Log one event."""
    log.log(level, "%s", text, extra={"facts": {"event": event, **facts}})


def log_lost(mirror: str, replica: str, reason: str) -> None:
    text = f"{mirror}: replica {replica} is offline: {reason}"
    log_event(logging.WARNING, text, "lost", mirror=mirror, copy=replica, reason=reason)


def log_back(mirror: str, replica: str) -> None:
    log_event(logging.WARNING, f"{mirror}: replica {replica} is back online", "back", mirror=mirror, copy=replica)


def log_down(volume: str, reason: str) -> None:
    log_event(logging.WARNING, f"{volume} is down: {reason}", "down", volume=volume, reason=reason)


def log_up(volume: str) -> None:
    log_event(logging.WARNING, f"{volume} is up again", "up", volume=volume)


def log_failing(mirror: str, path: str, reason: str) -> None:
    text = f"{mirror} cannot heal {path} now: {reason}"
    log_event(logging.WARNING, text, "failing", mirror=mirror, path=path, reason=reason)


def log_quarantine(mirror: str, problem: Problem, spec: SpecWords, host: str = "") -> None:
    """Log a quarantine with its remedies, since only the operator can end it. `host` is where to run them."""
    remedies = [attrs.evolve(remedy, host=remedy.host or host) for remedy in problem.remedies]
    # The event names the decision, such as `accept SPEC b`, and not a plain `heal` or `status` that precedes it.
    commands = sorted((each.argv for each in remedies if each.argv), key=lambda argv: problem.node not in argv)
    verb = "does not use" if problem.code == Code.WAITING_FOR_PEER else "has quarantined"
    log_event(
        logging.WARNING,
        one_line(f"{mirror} {verb} {problem.node}: {problem.message}", remedies, spec),
        "kept-out",
        mirror=mirror,
        copy=problem.node,
        reason=spec.fill(problem.message),
        command=spec.line(commands[0]) if commands else "",
    )


def event_fields(record: logging.LogRecord) -> Mapping[str, str] | None:
    """Return the fields of an event, or None for any other record."""
    facts: Mapping[str, str] | None = getattr(record, "facts", None)
    return facts


class _TimestampFormatter(logging.Formatter):
    def __init__(self) -> None:
        super().__init__("%(asctime)s %(levelname)s %(message)s")

    def formatMessage(self, record: logging.LogRecord) -> str:
        # Arguments are already escaped, so a newline is the message's own, as before a hint.
        record.message = visible(record.message.replace("\n", "; "))
        return super().formatMessage(record)


STALL_SECONDS = 2.0
"""How long a service waits for the reader of its log before it starts to drop lines."""
_CHUNK_CHARS = getattr(select, "PIPE_BUF", 512) // 4
"""A writable pipe takes this much UTF-8 without blocking."""


class _DroppingHandler(logging.Handler):
    """Writes to stderr, but drops lines while nobody reads it: a blocked event loop would hang every client."""

    def __init__(self) -> None:
        super().__init__()
        self._stream = sys.stderr
        self._dropped = 0

    def emit(self, record: logging.LogRecord) -> None:
        try:
            text = f"{self.format(record)}\n"
            if self._dropped:
                text = f"volgraph: log lines dropped while stderr was blocked: {self._dropped:,}\n{text}"
            self._dropped = 0 if self._write(text) else self._dropped + 1
        except Exception:
            self.handleError(record)

    def _write(self, text: str) -> bool:
        for start in range(0, len(text), _CHUNK_CHARS):
            if not self._is_writable():
                return False
            self._stream.write(text[start : start + _CHUNK_CHARS])
            self._stream.flush()
        return True

    def _is_writable(self) -> bool:
        try:
            return bool(select.select([], [self._stream], [], 0 if self._dropped else STALL_SECONDS)[1])
        except TypeError, ValueError:  # a stream in memory
            return True


class _ThreadedDroppingHandler(_DroppingHandler):
    """For Windows, which can poll only sockets. A console there blocks while text is selected in it."""

    _writer: threading.Thread | None = None

    def _write(self, text: str) -> bool:
        if self._writer is not None and self._writer.is_alive():
            return False
        self._writer = threading.Thread(target=self._write_all, args=(text,), daemon=True)
        self._writer.start()
        self._writer.join(STALL_SECONDS)
        return True

    def _write_all(self, text: str) -> None:
        if not hasattr(self._stream, "buffer"):  # a stream in memory
            self._stream.write(text)
            return
        data, write = text.encode(self._stream.encoding, "backslashreplace"), raw_writer(self._stream)
        with suppress(BrokenPipeError):
            while data:
                data = data[write(data) :]


class _DuplicateFilter(logging.Filter):
    """Drops a brick's warning of the outage that its mirror has just reported.

    That warning has `record.offline`: the names of the brick and of the nodes that went down with it.
    """

    _lost: str | None = None

    def filter(self, record: logging.LogRecord) -> bool:
        if (facts := event_fields(record)) is not None:
            self._lost = facts["copy"] if facts["event"] == "lost" else None
            return True
        if self._lost in getattr(record, "offline", ()):
            self._lost = None
            return False
        return True


@contextmanager
def _handled_by(handler: logging.Handler, logger: logging.Logger, level: int | str) -> Iterator[None]:
    """Add a handler to `logger`, and set the level of the `volgraph` loggers."""
    before = log.level
    log.setLevel(level)
    logger.addHandler(handler)
    try:
        yield
    finally:
        logger.removeHandler(handler)
        log.setLevel(before)


def events_sent_to(handler: logging.Handler) -> AbstractContextManager[None]:
    """Send all events to a handler, whatever the configured log level."""
    return _handled_by(handler, log, log.level if log.isEnabledFor(logging.INFO) else logging.INFO)


def logging_to_stderr(level: str = "info", *, may_block: bool = True) -> AbstractContextManager[None]:
    """Log to stderr, with timestamps. Other libraries keep their levels: their debug output may have credentials."""
    dropping = _ThreadedDroppingHandler if IS_WINDOWS else _DroppingHandler
    handler = logging.StreamHandler() if may_block else dropping()
    handler.setLevel(level.upper())
    handler.setFormatter(_TimestampFormatter())
    handler.addFilter(_DuplicateFilter())
    return _handled_by(handler, logging.getLogger(), level.upper())


# --- --on-event -------------------------------------------------------------------------------------------------------
# Runs the operator's command for each event, for example to send mail or show a desktop notification.
#
# The event's fields are passed as environment variables, so a file name never appears on a command line where a shell
# could execute it.

WAITING_MAX = 1000
"""The queue length. On overflow the oldest events are dropped."""
COMMAND_SECONDS = 60.0
"""A command is killed after this time, because it blocks the next event."""
LAST_SECONDS = 10.0
"""The time allowed for the remaining commands when the volume is closed."""


class EventHook(logging.Handler):
    """A log handler that queues events. `run` executes the command for one event at a time."""

    def __init__(self, command: Sequence[str], spec: str) -> None:
        super().__init__()
        self._command = command
        self._spec = spec
        self._waiting: deque[dict[str, str]] = deque(maxlen=WAITING_MAX)
        self._news: ReplyFuture[None] = ReplyFuture()
        self._done: ReplyFuture[None] = ReplyFuture()
        """Resolved when the queue has drained."""

    def emit(self, record: logging.LogRecord) -> None:
        facts = event_fields(record)
        if facts is not None and self._command:
            when = time.strftime("%Y-%m-%dT%H:%M:%S%z", time.localtime(record.created))
            fields = {**facts, "text": visible(record.getMessage()), "time": when, "spec": self._spec}
            self._waiting.append({f"VOLGRAPH_{key.upper()}": value.replace("\0", "") for key, value in fields.items()})
            self._news.resolve(None)

    async def run(self) -> None:
        while True:
            await self._news
            while self._waiting:
                await self._run_for(self._waiting.popleft())
            self._news, done = ReplyFuture(), self._done
            done.resolve(None)
            self._done = ReplyFuture()

    async def rest(self) -> None:
        """Wait for the queued commands, before the volume is closed."""
        with anyio.move_on_after(LAST_SECONDS, shield=True):
            if self._news.settled:
                await self._done

    async def _run_for(self, facts: dict[str, str]) -> None:
        try:
            with anyio.fail_after(COMMAND_SECONDS):
                done = await run_process(
                    self._command, env={**os.environ, **facts}, stdout=None, stderr=None, check=False
                )
            failure = f"exited with status {done.returncode}" if done.returncode else ""
        except TimeoutError:
            failure = f"was killed after {COMMAND_SECONDS:g} s"
        except OSError as error:
            failure = str(error)
        if failure:
            log.warning("the command for events, %s, %s", self._command[0], failure)


# --- heal events ------------------------------------------------------------------------------------------------------
# These report what a graph's healers did and what they left for the operator. Each is reported once.

REST_SECONDS, BATCH_SECONDS_MAX = 1.0, 60.0
"""Heals are reported in a batch once the healer has been idle for the first duration, or busy for the second."""
SEARCH_SECONDS = 10.0
"""The time limit for finding paths. An object does not record its path, and the tree may be large."""
NAMED = 3
"""The number of healed files that an event names. The rest are counted."""
CONFLICT_EVENTS_MAX = 20
"""The number of conflicts per heal that get their own event."""


@frozen
class OpenConflict:
    """A conflict that awaits the operator's decision."""

    item: HealItem
    conflict: Conflict
    compared: bool
    """Found by a comparison. It may have no pending counters, so that only another comparison would find it."""

    @property
    def path(self) -> str:
        above = path_of(self.item)
        return posixpath.join(above, fsdecode(self.conflict.name)) if self.conflict.name else above


@define
class UnreportedHeals:
    """What has happened in one mirror since its last events."""

    healed: list[HealItem] = field(factory=list)
    unlisted: int = 0
    """The number of healed objects that are not listed."""
    conflicts: list[OpenConflict] = field(factory=list)
    failed: list[HealItem] = field(factory=list)


@define(eq=False)
class HealReporter:
    """Collects the results of every healer. `run` logs them as events."""

    graph: Graph
    spec: SpecWords
    healers: Mapping[Translator, SelfHealing]
    conflicts: dict[tuple[str, Gfid, bytes], OpenConflict] = field(init=False, factory=dict)
    """Keyed by mirror name, gfid and, for an entry conflict, the entry's name."""
    _new: dict[str, UnreportedHeals] = field(init=False, factory=dict)
    """Unreported results, by mirror name."""
    _nameless: dict[str, UnreportedHeals] = field(init=False, factory=dict)
    """The unreported results whose paths are being looked up."""
    _failures: set[tuple[str, str]] = field(init=False, factory=set)
    """The errors that have been reported and still persist."""
    _versions: Counter[str] = field(init=False, factory=Counter)
    """The last count of conflict copies, by mirror name."""
    _news: ReplyFuture[None] = field(init=False, factory=ReplyFuture)

    def __attrs_post_init__(self) -> None:
        for node, healer in self.healers.items():
            healer.subscribe(partial(self._collect, node.name))

    def _collect(self, mirror: str, gfid: Gfid | None, compared: bool, report: HealReport) -> None:
        new = self._new.setdefault(mirror, UnreportedHeals())
        new.healed += report.healed
        new.unlisted += report.unlisted
        new.conflicts += self._new_conflicts(mirror, gfid, compared, report)
        if gfid is None and not report.failed:
            self._failures = {each for each in self._failures if each[0] != mirror}
        for item in report.failed:
            if (mirror, item.reason) not in self._failures:
                self._failures.add((mirror, item.reason))
                new.failed.append(item)
        if new.healed or new.conflicts or new.failed:
            self._news.resolve(None)

    def _new_conflicts(self, mirror: str, gfid: Gfid | None, compared: bool, report: HealReport) -> list[OpenConflict]:
        """Record a report's conflicts and return the new ones. Drop known ones that this heal would have found."""
        found = {
            (mirror, item.gfid, each.name): OpenConflict(item, each, compared)
            for item in report.split_brain
            for each in item.conflicts or (Conflict(item.reason),)
        }
        for key, known in list(self.conflicts.items()):
            looked_at = key[1] == gfid if gfid is not None else compared or not known.compared
            if key[0] == mirror and looked_at and key not in found:
                del self.conflicts[key]
        new = {key: conflict for key, conflict in found.items() if key not in self.conflicts}
        self.conflicts |= new
        return list(new.values())

    async def run(self) -> None:
        clock, budget = self.graph.seams.clock, WalkBudget()
        while True:
            await self._news
            began = clock.monotonic()
            while clock.monotonic() - began < BATCH_SECONDS_MAX:
                self._news = ReplyFuture()
                if not await clock.within(REST_SECONDS, self._news):
                    break
            async with budget.spend(clock):
                self._nameless, self._new = self._new, {}
                for new in self._nameless.values():
                    in_conflict = [each.item for each in new.conflicts]
                    with anyio.move_on_after(SEARCH_SECONDS):
                        await fill_heal_paths(self.graph.top, HealReport(new.healed, [], in_conflict, new.failed))
            healed = {mirror: [item for item in new.healed if item.path] for mirror, new in self._nameless.items()}
            self._log_all(self._nameless)
            await self._log_strays(healed)
            await self.log_conflict_copies()

    async def _log_strays(self, healed: Mapping[str, Collection[HealItem]]) -> None:
        """Report healed files that the `cluster/unify` above the mirror does not list.

        A file put on a brick out of band is replicated, but stays hidden: only the operator can confirm that it is not
        a file that was deleted long ago.
        """
        for mirror, items in healed.items():
            with best_effort(log):  # the namespace is offline; `volgraph heal` finds them too
                if not (strays := await unknown_to_unify(self.graph, mirror, items)):
                    continue
                names = [path_of(item) for item in strays]
                more = f" and {len(names) - NAMED:,} more" if len(names) > NAMED else ""
                shown = ", ".join(names[:NAMED]) + more
                fact = f"{mirror} has {shown}, which the volume does not list"
                adopt = Remedy.run("to add them", "adopt")
                paths = "\n".join(map(visible, names[:NAMED]))
                self._ask_operator(fact, adopt, "strays", mirror=mirror, count=str(len(names)), paths=paths)

    def _ask_operator(self, fact: str, remedy: Remedy, event: str, **facts: str) -> None:
        """Log an event that needs a decision, with the command for it."""
        text = f"{fact}; {hint(remedy, self.spec)}"
        log_event(logging.WARNING, text, event, **facts, command=self.spec.line(remedy.argv))

    async def log_conflict_copies(self) -> None:
        """Warn if the number of conflict copies has grown.

        Otherwise an operator who reads only warnings would not learn that a file was edited on two replicas.
        """
        for mirror, healable in mirrors_up(self.graph).items():
            with best_effort(log):  # a replica went offline; the next heal reports it
                self.log_versions(mirror.name, await healable.conflict_copies())

    def log_versions(self, mirror: str, count: int) -> None:
        """Record a mirror's number of conflict copies, and warn if it has grown."""
        if count > self._versions[mirror]:
            fact = f"{mirror}: {conflict_copies_notice(count)}"
            self._ask_operator(fact, LIST_CONFLICT_COPIES, "versions", mirror=mirror, count=str(count))
        self._versions[mirror] = count

    def log_conflicts(self, mirror: str, items: Sequence[HealItem]) -> None:
        """Replace the known conflicts with those that another process lists, and report the new ones."""
        self.conflicts = {key: each for key, each in self.conflicts.items() if key[0] == mirror}
        new = self._new_conflicts(mirror, None, True, HealReport(split_brain=list(items)))
        self._log_results(mirror, UnreportedHeals(conflicts=new))

    def log_remaining(self) -> None:
        """Report everything outstanding, before the volume is closed."""
        self._log_all(self._nameless)
        self._log_all(self._new)

    def _log_all(self, news: dict[str, UnreportedHeals]) -> None:
        while news:
            self._log_results(*news.popitem())

    def _log_results(self, mirror: str, new: UnreportedHeals) -> None:
        if new.healed:
            self._log_healed(mirror, new.healed, new.unlisted)
        for each in new.conflicts[:CONFLICT_EVENTS_MAX]:
            path, reason = each.path, each.conflict.reason
            decide = Remedy(LIST_CONFLICTS.purpose, ("volgraph", "heal", "--info", f"{SPEC}:{path}"))
            fact = f"{mirror} has a conflict at {path}: {reason}"
            self._ask_operator(fact, decide, "conflict", mirror=mirror, path=path, reason=reason)
        others = len(new.conflicts) - CONFLICT_EVENTS_MAX
        if others > 0:
            fact = f"{mirror} has {others:,} more conflicts"
            self._ask_operator(fact, LIST_CONFLICTS, "conflict", mirror=mirror, count=str(others))
        for item in new.failed:
            log_failing(mirror, path_of(item), item.reason)

    def _log_healed(self, mirror: str, items: Iterable[HealItem], unlisted: int) -> None:
        """Log one event for each set of healed replicas.

        In a single event, one file that came back from a restored disk would be lost among thousands that the disk
        lacked. A directory is omitted if one of its entries was healed too.
        """
        items = list(items)
        above = {posixpath.dirname(item.path.rstrip(b"/")) for item in items if item.path not in (None, b"/")}
        groups: dict[tuple[str, ...], list[HealItem]] = {}
        for item in items:
            if item.path not in above:
                groups.setdefault(tuple(sorted(item.blamed)), []).append(item)
        *small, (copies, most) = sorted(groups.items(), key=lambda group: len(group[1]))
        for each, few in small:
            self._log_group(mirror, ", ".join(each), few, 0)
        self._log_group(mirror, ", ".join(copies), most, unlisted)
        for copy, count in sorted(Counter(each.copy for item in items for each in item.removed).items()):
            what = counted(count, "name")
            text = f"{mirror} has removed {what} on {copy} that the volume had removed"
            log_event(logging.INFO, text, "removed", mirror=mirror, copy=copy, count=str(count))

    def _log_group(self, mirror: str, copies: str, items: Sequence[HealItem], unlisted: int) -> None:
        """Log one `healed` event. Objects without a path are only counted; most have been deleted since."""
        names = list(dict.fromkeys(path_of(item) for item in items if item.path is not None))[:NAMED]
        count = len({item.gfid for item in items}) + unlisted
        what = ", ".join(names) or counted(count, "object")
        more = f" and {count - len(names):,} more" if names and count > len(names) else ""
        text = f"{mirror} has healed {what}{more}{f' on {copies}' if copies else ''}"
        facts = {"copies": copies, "count": str(count), "paths": "\n".join(map(visible, names))}
        log_event(logging.INFO, text, "healed", mirror=mirror, **facts)


def path_of(item: HealItem) -> str:
    return item.gfid.text if item.path is None else fsdecode(item.path)
