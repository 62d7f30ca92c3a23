"""The timeline of an application's test: the calls of each client's volume and files, and the faults between them."""

import errno
import os
import posixpath
import re
import sys
from collections.abc import Awaitable, Callable, Collection, Sequence
from contextvars import ContextVar
from enum import Enum, auto
from functools import partial, wraps
from inspect import getmembers, iscoroutinefunction, ismethod
from itertools import dropwhile, takewhile
from traceback import walk_stack
from types import FrameType
from typing import Any, NamedTuple

import anyio.lowlevel
import attrs

from volgraph.errors import StrPath
from volgraph.graph import Flock, Graph, LockCommand, LockType
from volgraph.graph.errors import is_outcome_unknown
from volgraph.graph.host import errorcode, fsdecode
from volgraph.vfs.file import File, Opening
from volgraph.vfs.front import nothing_changed
from volgraph.vfs.put import Upload
from volgraph.volume import Volume

from .._common import innermost, is_user_frame, line_of
from ..runtime.loop import now

type Record = Callable[[Access, Callable[[], Awaitable[Any]]], Awaitable[Any]]
"""Takes the description of a call and the function that makes it."""
type Stack = Sequence[tuple[str, Sequence[str]]]
"""The lines of the application that have led to a call, innermost first, each with the names that its function uses."""

VALUE_MAX = 40
NEAR_ROWS = 3
"""This close to a fault or to the end, even a repeated read may explain a failure."""
NO_REPLY = "no reply"
SHOWN_AS = {"next_line": "readline", "commit_file": "commit", "scan": "scandir"}
UNRECORDED = ("aclose",)
"""Stored schedules do not count that of a volume, and that of a file calls `close`."""
READS = re.compile(r"(cat|get|is|list|p?read).*|l?stat|statvfs|access|exists|info|sizes?|ls|scandir|glob|du|xattrs")
INERT = ("close", "flush", "fsync", "seek", "tell", "unlock")
SHALLOW = ("access", "exists", "info", "isdir", "lstat", "makedirs", "mkdir", "stat")
"""The calls that do not depend on the entries of a directory."""
WITH_TWO_PATHS = ("copy", "copy_in", "cp_file", "link", "mv", "fs.put", "put_file", "rename", "replace", "symlink")

_current_call: ContextVar[Event | None] = ContextVar("volgraph.testing.current_call", default=None)
thread_stack: ContextVar[Stack] = ContextVar("volgraph.testing.thread_stack", default=())
"""That of the thread whose request a task serves."""


class Effect(Enum):
    """What a call does to the data that other clients see."""

    NONE = auto()
    READ = auto()
    CHANGE = auto()


class Access(NamedTuple):
    """What a call does, and to which paths."""

    text: str
    name: str = ""
    paths: Sequence[str] = ()
    effect: Effect = Effect.NONE

    def covers(self, path: str) -> bool:
        is_below = self.name not in SHALLOW and path.startswith(tuple(posixpath.join(own, "") for own in self.paths))
        return path in self.paths or is_below

    def conflicts_with(self, other: Access) -> bool:
        """Return whether the order of two calls may matter."""
        if Effect.NONE in (self.effect, other.effect) or self.effect is other.effect is Effect.READ:
            return False
        return any(map(self.covers, other.paths)) or any(map(other.covers, self.paths))


@attrs.define(eq=False)
class Event:
    """A call or, if it has no outcome, a fault."""

    start: float
    who: str
    access: Access
    outcome: str = ""
    process: int = 0
    """Distinguishes the concurrent workers of a client."""
    stack: Stack = ()
    end: float | None = None
    failed: bool = False
    is_uncertain: bool = False
    """It has failed, but may have taken effect."""
    is_essential: bool = False
    """Every report shows it: a fault has struck, or has held this call."""

    @property
    def site(self) -> str:
        """Identifies the code that makes this call, also through a helper that all calls share."""
        return " ".join([self.access.name, *(line for line, _ in self.stack)])

    @property
    def line(self) -> str:
        """The application's line. A helper such as `retry(call)` is skipped, because it does not name the method."""
        naming = [line for line, names in self.stack if self.access.name in names]
        return next(iter(naming or (line for line, _ in self.stack)), "")

    def is_rival_of(self, other: Event) -> bool:
        return (self.who, self.process) != (other.who, other.process) and self.access.conflicts_with(other.access)

    def row(self, line_width: int) -> str:
        end = "" if self.end is None else f"{self.end:.3f}"
        outcome = f"{self.outcome} (outcome unknown)" if self.is_uncertain else self.outcome
        what = " -> ".join(filter(None, (self.access.text, outcome)))
        return f"{self.start:8.3f} {end:>8}  {self.line:{line_width}}  {self.who:6} {what}"


class CallLog:
    """Records the calls that the application makes, but not those that a volume makes to serve them."""

    before_call: Callable[[Event], Awaitable[None]]

    def __init__(self) -> None:
        self.events: list[Event] = []

    def __str__(self) -> str:
        return _table(self.events, ())

    def excerpt(self, message: str, rows_max: int) -> str:
        """Return the rows that best explain a failure, with a mark on those that touch its paths."""
        paths = self._failing_paths(message)
        failing = Access("", paths=sorted(paths))
        marked = {event for event in self.events if any(map(failing.covers, event.access.paths))}
        anchors = [index for index, event in enumerate(self.events) if event.is_essential] + [len(self.events)]
        latest = {(event.who, event.access.text, event.outcome): event for event in self.events}

        def rank(index: int) -> tuple[int, ...]:
            event, distance = self.events[index], min(abs(index - anchor) for anchor in anchors)
            is_needed = event.is_essential or event.outcome == NO_REPLY or distance <= 1
            is_read = event.access.effect is not Effect.CHANGE
            is_poll = (is_read or event.failed) and latest[event.who, event.access.text, event.outcome] is not event
            is_far = distance > NEAR_ROWS
            is_noise = is_poll or event.access.effect is Effect.NONE
            return not is_needed, is_noise and is_far, event not in marked, is_read and is_far, distance

        shown = [self.events[index] for index in sorted(sorted(range(len(self.events)), key=rank)[:rows_max])]
        legend = [f"> touches {', '.join(failing.paths)}"] if marked else []
        if omitted := len(self.events) - len(shown):
            legend.append(f"{omitted} rows are omitted, and a replay with --tb=short shows them")
        return "\n".join(filter(None, (_table(shown, marked), "; ".join(legend))))

    def _failing_paths(self, message: str) -> set[str]:
        """Return the paths that an error names, or else those of the last call, and the paths renamed to them."""
        words = {word.rstrip(".") for word in re.findall(r"[\w./=-]+", message)}
        calls = [event.access for event in self.events if event.access.paths]
        known = {path for call in calls for path in call.paths} - {"/"}
        paths = known & words or {path for path in known if posixpath.basename(path) in words}
        if calls and not known & words:
            paths |= known.intersection(calls[-1].paths)
        for call in reversed(calls):
            if call.name in WITH_TWO_PATHS and call.paths[-1] in paths:
                paths.update(call.paths)
        return paths

    def note(self, what: str, is_essential: bool = False) -> None:
        self.events.append(Event(now(), "***", Access(what), is_essential=is_essential))

    async def record(self, client: str, process: int, access: Access, call: Callable[[], Awaitable[Any]]) -> Any:
        if _current_call.get():
            return await call()
        event = Event(now(), client, access, NO_REPLY, process, thread_stack.get() or _task_stack())
        await self.before_call(event)
        event.start = now()
        self.events.append(event)
        _current_call.set(event)
        try:
            result = await call()
        except Exception as error:
            event.outcome = errorcode.get(getattr(error, "errno", None) or 0, type(error).__name__)
            event.end, event.failed = now(), True
            event.is_uncertain = access.effect is not Effect.READ and _may_have_happened(error)
            # A call can fail without suspending. A loop that retries it would then evade the livelock detection.
            await anyio.lowlevel.cancel_shielded_checkpoint()
            raise
        finally:
            if _current_call.get() is event:  # the garbage collector closes a coroutine in any context
                _current_call.set(None)
        event.end, event.outcome = now(), "ok" if result is None else _format_value(result) or "ok"
        return result


def _table(events: Sequence[Event], marked: Collection[Event]) -> str:
    width = max([len("line"), *(len(event.line) for event in events)])
    rows = (f"{'>' if event in marked else ' '}{event.row(width)}" for event in events)
    return "\n".join([f"    start      end  {'line':{width}}  client", *rows])


def _may_have_happened(error: Exception) -> bool:
    """`nothing_changed` alone is also false for a change that the servers have refused, as after a lost race."""
    if not isinstance(error, OSError) or nothing_changed(error):
        return False
    return is_outcome_unknown(error) or error.errno == errno.EIO


def application_stack(frames: Sequence[FrameType]) -> Stack:
    """Return the application's part of some frames, which are ordered from the innermost."""
    first = innermost(frames)
    own = filter(is_user_frame, dropwhile(lambda frame: frame is not first, frames))
    return [(line_of(frame), frame.f_code.co_names) for frame in own]


def _task_stack() -> Stack:
    frames = (frame for frame, _ in walk_stack(sys._getframe()))
    return application_stack([*takewhile(lambda frame: frame.f_globals.get("__name__") != "asyncio.events", frames)])


def _record_public_methods[T](cls: type[T]) -> type[T]:
    def wrap(name: str, method: Callable[..., Awaitable[Any]]) -> Callable[..., Awaitable[Any]]:
        @wraps(method)
        async def recorded(self: Any, /, *args: Any, **kwargs: Any) -> Any:
            inherited = getattr(cls.__base__, name)  # looked up now, because a test may have patched it
            return await self._record(_describe(self, name, args, kwargs), partial(inherited, self, *args, **kwargs))

        return recorded

    for name, method in getmembers(cls, iscoroutinefunction):
        if not name.startswith("_") and name not in UNRECORDED:
            setattr(cls, name, wrap(name, method))
    return cls


@_record_public_methods
class RecordedVolume(Volume):
    """A volume that passes its calls, and those of its files, through `record`."""

    _has_ended = False
    """Its worker was killed, or has returned."""

    def __init__(self, graph: Graph, record: Record) -> None:
        super().__init__(graph, umask=0o022)
        self._record = record
        self._track_changes()

    async def _close(self, is_interrupted: bool = False) -> None:
        """Only sync. The simulation stops the graph."""
        if self._unsynced is not None and not is_interrupted:
            await self._unsynced.sync()

    def _begin_exit(self) -> None:
        """Omit the sync at a process's exit. An application cannot rely on it, because its errors are only logged."""
        self._unsynced = None

    def open(self, path: StrPath, mode: str = "rb", permissions: int = 0o666) -> Opening:
        opening = super().open(path, mode, permissions=permissions)

        async def start() -> File:
            file: _RecordedFile = await self._record(_describe(self, "open", (path, mode), {}), lambda: opening)
            # Wrappers on the instance would form a cycle, and a leaked file would be released at an arbitrary time.
            file.__class__, file._record = _RecordedFile, self._record
            return file

        return Opening(start)

    async def _scan(self, path: StrPath, types_only: bool = False) -> Any:
        """The listing behind `scandir` and `walk`."""
        return await self._record(_describe(self, "scandir", [path], {}), partial(super()._scan, path, types_only))


@_record_public_methods
class _RecordedFile(File):
    _record: Record

    async def _change_lock(self, command: LockCommand, flock: Flock) -> None:
        name = "unlock" if flock.type == LockType.UNLOCK else "lock"
        access = _describe(self, name, (), {})._replace(text=f"{fsdecode(self.name)}: {name}")
        await self._record(access, partial(super()._change_lock, command, flock))


def recorded_call(
    volume: RecordedVolume, function: Callable[..., Awaitable[Any]], args: Sequence[Any], kwargs: dict[str, Any]
) -> tuple[str, Callable[[], Awaitable[Any]]]:
    """Return the text of a request from a blocking wrapper, and a function that records and makes it.

    Wrappers bypass the overrides above: they call private methods, and those of the base classes. A request that is no
    method of a volume, file or file system has no text, and the timeline shows the calls that it makes.
    """
    call = partial(function, *args, **kwargs)
    owner, *arguments = [function.__self__, *args] if ismethod(function) else args or [None]
    name = getattr(function, "__name__", "").lstrip("_")
    is_known = isinstance(owner, File | Upload | Volume) or hasattr(owner, "storage_options")  # fsspec is optional
    if name in UNRECORDED or not is_known:
        return "", call
    access = _describe(owner, SHOWN_AS.get(name, name), arguments, kwargs)
    if isinstance(owner, Volume) and name == "close":  # its arguments are the wrapper's own
        access = _describe(owner, name, (), {})._replace(text="exit" if owner._unsynced is None else "close()")
    return access.text, partial(volume._record, access, call)


def _describe(owner: object, name: str, args: Sequence[object], kwargs: dict[str, object]) -> Access:
    """Describe a call of a volume, a file, a file system or, for the commit of a transaction, an upload."""
    if isinstance(owner, File | Upload):
        path = fsdecode(owner.name if isinstance(owner, File) else owner._path)
        prefix, paths = f"{path}: ", _paths_in(path)
    else:
        prefix = "" if isinstance(owner, Volume) else "fs."
        has_two_paths = name in WITH_TWO_PATHS or prefix + name in WITH_TWO_PATHS
        paths = _paths_in([*args, *kwargs.values()][: 2 if has_two_paths else 1])

    if READS.fullmatch(name) or (name == "open" and set(str(args[1])) <= set("rbt")):
        effect = Effect.READ
    elif name in INERT:
        is_commit = name == "close" and getattr(owner, "_upload", None)  # fsspec replaces a file when it is closed
        effect = Effect.CHANGE if is_commit else Effect.NONE
    else:
        effect = Effect.CHANGE
    shown = [*map(_format_argument, args), *(f"{key}={_format_argument(value)}" for key, value in kwargs.items())]
    return Access(f"{prefix}{name}({', '.join(shown)})", name, paths, effect)


def _paths_in(value: object) -> list[str]:
    """Return the absolute paths in an argument. A URL stands for its path, and a glob for its directory."""
    if isinstance(value, list | tuple | dict):
        return [path for item in value for path in _paths_in(item)]
    if not isinstance(value, str | bytes | os.PathLike):
        return []
    path = re.sub(r"^\w+://(.*:(?=/))?|[^/]*\*.*", "", fsdecode(value))
    return [posixpath.normpath("/" + path.lstrip("/"))]


def _format_argument(value: object) -> str:
    return "..." if value is ... else _format_value(value) or f"<{type(value).__name__}>"


def _format_value(value: object) -> str:
    """Return a short repr of plain data, and "" for other objects, whose repr may differ between equal runs."""
    if isinstance(value, os.PathLike):
        value = os.fspath(value)
    elif isinstance(value, memoryview):
        value = bytes(value)
    items = value if isinstance(value, list) else [value]
    if not all(isinstance(item, str | bytes | bytearray | int | float | None) for item in items):
        return ""
    text = repr(value)
    kept = VALUE_MAX // 2 - 4
    return text if len(text) <= VALUE_MAX else f"{text[:kept]}<{len(text) - 2 * kept} more>{text[-kept:]}"
