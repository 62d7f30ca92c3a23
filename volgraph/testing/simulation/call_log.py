"""The timeline of an application's test: the calls of each client's volume and files, and the faults between them."""

import os
from collections.abc import Awaitable, Callable, Sequence
from contextvars import ContextVar
from functools import partial, wraps
from inspect import getmembers, iscoroutinefunction, ismethod
from typing import Any

import anyio.lowlevel
import attrs

from volgraph.errors import StrPath
from volgraph.graph import Flock, Graph, LockCommand, LockType
from volgraph.graph.host import errorcode, fsdecode
from volgraph.vfs.file import File, Opening
from volgraph.vfs.front import nothing_changed
from volgraph.vfs.put import Upload
from volgraph.volume import Volume

from ..runtime.loop import now

type Record = Callable[[str, Callable[[], Awaitable[Any]]], Awaitable[Any]]
"""Takes the text of a call and the function that makes it."""

VALUE_MAX = 40
ROWS_MAX = 200
NO_REPLY = "no reply"
SHOWN_AS = {"next_line": "readline", "commit_file": "commit"}
UNRECORDED = ("aclose",)
"""It does nothing on these volumes, and calls `close` on a file."""

_current_call: ContextVar[Event | None] = ContextVar("volgraph.testing.current_call", default=None)


@attrs.define
class Event:
    """A call or, if it has no outcome, a fault."""

    start: float
    who: str
    what: str
    outcome: str = ""
    end: float | None = None
    failed: bool = False
    is_uncertain: bool = False
    """It has failed, but may have taken effect."""

    def __str__(self) -> str:
        end = "" if self.end is None else f"{self.end:.3f}"
        outcome = f"{self.outcome} (outcome unknown)" if self.is_uncertain else self.outcome
        return f"{self.start:8.3f} {end:>8}  {self.who:6} {' -> '.join(filter(None, (self.what, outcome)))}"


class CallLog:
    """Records the calls that the application makes, but not those that a volume makes to serve them."""

    def __init__(self) -> None:
        self.events: list[Event] = []
        self.on_call: Callable[[str], None] = lambda client: None

    def __str__(self) -> str:
        rows = list(map(str, self.events))
        if len(rows) > ROWS_MAX:
            middle = slice(ROWS_MAX // 2, -ROWS_MAX // 2)
            kept = [str(event) for event in self.events[middle] if event.end is None]
            rows[middle] = [f"     ... {len(rows[middle]) - len(kept)} finished calls are not shown", *kept, "     ..."]
        return "\n".join(["   start      end  client", *rows])

    def note(self, what: str) -> None:
        self.events.append(Event(now(), "***", what))

    async def record(self, client: str, what: str, call: Callable[[], Awaitable[Any]]) -> Any:
        if _current_call.get():
            return await call()
        self.events.append(event := Event(now(), client, what, NO_REPLY))
        self.on_call(client)
        _current_call.set(event)
        try:
            result = await call()
        except Exception as error:
            event.outcome = errorcode.get(getattr(error, "errno", None) or 0, type(error).__name__)
            event.end, event.failed = now(), True
            event.is_uncertain = isinstance(error, OSError) and not nothing_changed(error)
            # A call can fail without suspending. A loop that retries it would then evade the livelock detection.
            await anyio.lowlevel.cancel_shielded_checkpoint()
            raise
        finally:
            if _current_call.get() is event:  # the garbage collector closes a coroutine in any context
                _current_call.set(None)
        event.end, event.outcome = now(), "ok" if result is None else _format_value(result) or "ok"
        return result


def _record_public_methods[T](cls: type[T]) -> type[T]:
    def wrap(name: str, method: Callable[..., Awaitable[Any]]) -> Callable[..., Awaitable[Any]]:
        @wraps(method)
        async def recorded(self: Any, /, *args: Any, **kwargs: Any) -> Any:
            inherited = getattr(cls.__base__, name)  # looked up now, because a test may have patched it
            return await self._record(_format_call(name, args, kwargs), partial(inherited, self, *args, **kwargs))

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

    def open(self, path: StrPath, mode: str = "rb", permissions: int = 0o666) -> Opening:
        opening = super().open(path, mode, permissions=permissions)

        async def start() -> File:
            file: _RecordedFile = await self._record(_format_call("open", (path, mode), {}), lambda: opening)
            # Wrappers on the instance would form a cycle, and a leaked file would be released at an arbitrary time.
            file.__class__ = _RecordedFile
            file._record = lambda what, call: self._record(f"{fsdecode(path)}: {what}", call)
            return file

        return Opening(start)


@_record_public_methods
class _RecordedFile(File):
    _record: Record

    async def _change_lock(self, command: LockCommand, flock: Flock) -> None:
        what = "unlock" if flock.type == LockType.UNLOCK else "lock"
        await self._record(what, partial(super()._change_lock, command, flock))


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
    if name in UNRECORDED:
        return "", call
    if isinstance(owner, File):
        prefix = f"{fsdecode(owner.name)}: "
    elif isinstance(owner, Upload):  # the commit of a transaction
        prefix = f"{fsdecode(owner._path)}: "
    elif hasattr(owner, "storage_options"):  # fsspec is optional
        prefix = "fs."
    elif isinstance(owner, Volume):
        prefix = ""
    else:
        return "", call
    text = prefix + _format_call(SHOWN_AS.get(name, name), arguments, kwargs)
    return text, partial(volume._record, text, call)


def _format_call(name: str, args: Sequence[object], kwargs: dict[str, object]) -> str:
    labelled = [*(("", value) for value in args), *((f"{key}=", value) for key, value in kwargs.items())]
    return f"{name}({', '.join(label + (_format_value(value) or '...') for label, value in labelled)})"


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
    return text if len(text) <= VALUE_MAX else f"{text[: VALUE_MAX // 2 - 3]}...{text[-VALUE_MAX // 2 :]}"
