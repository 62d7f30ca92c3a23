"""The open volume behind a file system. If an edit changes the spec's meaning, the next call reopens it."""

from __future__ import annotations

import errno
import gc
import os
import threading
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from contextvars import ContextVar, copy_context
from functools import partial
from typing import TypeVar
from weakref import WeakSet

from volgraph.graph import Translator, host
from volgraph.graph._attrs import define, field
from volgraph.graph.linking.render import options_set
from volgraph.graph.options import options_of
from volgraph.graph.runtime import log_queue
from volgraph.graph.runtime.futures import running_loop

from ..connecting import connect_sync
from ..opening import graph_of
from ..sync.volume import VolumeSync
from ..text import SpecWords

R = TypeVar("R")

EDITED = (
    "The spec was edited, and needs bricks that its old volume still uses for {}. Close those files"
    " first, or all of them with fs.close(), where fs comes from fsspec.url_to_fs(URL)"
)
NAMED_MAX = 3


class NoVolume(OSError):
    """The spec does not exist, or the server has no such volume.

    This is deliberately not a `FileNotFoundError`, which pyarrow and zarr would take for a missing file and replace
    with their own message.
    """


@define(eq=False)
class Opened:
    """An open volume, with the last seen stat signature of its spec file and the graph that the spec describes."""

    volume: VolumeSync
    version: object
    meaning: object
    users: WeakSet[object] = field(init=False, factory=WeakSet)
    """The calls and transactions in progress."""

    def is_closed(self, if_unused: bool = False) -> bool:
        """Return whether the volume is closed. With `if_unused`, first close it if it has no users or open files."""
        if if_unused and not self.volume.closed and not self.uses():
            self.volume.close()
        return self.volume.closed

    def uses(self) -> list[str]:
        """Describe what still uses the volume: its open files, or else calls.

        Files that the application has dropped are closed first.
        """
        self.volume._portal.finish_cleanups()
        files = [host.fsdecode(file.name) for file in self.volume._wrapped._files]
        return ["a call or a transaction"] if self.users and not files else files


@define(eq=False)
class SharedVolume:
    """The state shared by all file systems in a process that were created with the same arguments."""

    spec: str
    top: str | None
    wait: float | None
    params: Mapping[str, str | int]
    uid: int | None
    gid: int | None
    _opened: list[Opened] = field(init=False, factory=list)
    """Newest last. Earlier ones belong to previous versions of the spec and are still in use."""
    _opening: threading.Lock = field(init=False, factory=threading.Lock)
    _unfinished: list[Callable[[], bool]] = field(init=False, factory=list)

    @property
    def words(self) -> SpecWords:
        """The spec and its options, as a command line names them."""
        options = [word for name, value in self.params.items() for word in ("--set", f"{name}={value}")]
        options += ["--top", self.top] if self.top else []
        return SpecWords("SPEC" if "\n" in self.spec else self.spec, options)

    def before_each_call(self, work: Callable[[], bool]) -> None:
        """Run `work` before each call, until it returns True."""
        self._unfinished.append(work)

    def _finish(self) -> None:
        for work in list(self._unfinished):
            if work():
                self._unfinished.remove(work)

    def ready(self) -> Opened | None:
        """Return the current volume, or None if `open` has work to do first."""
        if (call := _call.get(None)) is not None and call[0] is self:
            return call[1]
        if self._unfinished and all(each.volume._portal.loop is not running_loop() for each in self._opened):
            return None
        return self._up_to_date()

    def _up_to_date(self) -> Opened | None:
        for last in self._opened[-1:]:
            if not last.is_closed() and self._version() in (None, last.version):
                return last
        return None

    def open(self) -> Opened:
        """Open or reopen the volume. Raise EBUSY if an edited spec needs bricks that the old volume still uses."""
        try:
            return self._open()
        except FileNotFoundError as error:
            raise NoVolume(error.errno, error.strerror, error.filename) from error
        except OSError as error:
            if error.errno != errno.EBUSY or not self._opened:
                raise
        gc.collect()  # a dropped file may stay open until it is collected
        return self._open()

    def _open(self) -> Opened:
        with log_queue.delivering_after(), self._opening:
            self._finish()
            if (found := self._up_to_date()) is not None:
                return found
            version = self._version()
            meaning = None if version is None else self._meaning()  # first, so that a half-saved spec closes nothing
            for last in self._opened[-1:]:
                if not last.is_closed() and last.meaning == meaning:
                    last.version = version  # keep it: only this volume may know which replica is stale
                    return last
            self._opened = [each for each in self._opened if not each.is_closed(if_unused=True)]
            try:
                volume = connect_sync(self.spec, self.top, self.wait, self.params, uid=self.uid, gid=self.gid)
            except OSError as error:
                if error.errno == errno.EBUSY and self._opened:
                    uses = [use for each in self._opened for use in each.uses()]
                    named = ", ".join(uses[:NAMED_MAX]) + " and others" * (len(uses) > NAMED_MAX)
                    raise OSError(errno.EBUSY, EDITED.format(named), self.spec) from error
                raise
            volume._wrapped._caller.front.reports_refusals = False
            self._opened.append(Opened(volume, version, meaning))
            return self._opened[-1]

    def run(self, work: Callable[[VolumeSync], R]) -> R:
        """Run `work` against a single volume, even if the spec is edited meanwhile.

        It runs in a copied context, so there is no context variable to reset, which an interrupt could prevent.
        """
        opened, context = self.ready() or self.open(), copy_context()
        context.run(_call.set, (self, opened))
        opened.users.add(token := Token())
        try:
            return context.run(work, opened.volume)
        finally:
            opened.users.discard(token)

    @contextmanager
    def call(self, opened: Opened) -> Iterator[None]:
        """Like `run`, for coroutines, which can be interrupted only at an `await`."""
        call = _call.set((self, opened))
        opened.users.add(token := Token())
        try:
            yield
        finally:
            opened.users.discard(token)
            _call.reset(call)

    def in_use_by(self, user: object) -> Callable[[], None]:
        """Keep the current call's volume open until the returned function is called or `user` is collected."""
        users = _call.get()[1].users
        users.add(user)
        return partial(users.discard, user)

    def close(self) -> None:
        if self._unfinished:
            with log_queue.delivering_after(), self._opening:
                self._finish()
        opened, self._opened = self._opened, []
        for each in opened:
            each.volume.close()

    def _meaning(self) -> object:
        """Return a value that is equal for all specs of the same graph. May raise `SpecError`."""
        return {node.name: _graph_key(node) for node in graph_of(self.spec, self.top, self.params).nodes}

    def _version(self) -> object:
        """Return the spec file's stat signature, or None if there is no file. The volume is then kept as it is."""
        try:
            found = os.stat(self.spec)
        except (OSError, ValueError):
            return None
        return found.st_dev, found.st_ino, found.st_size, found.st_mtime_ns, found.st_ctime_ns


def _graph_key(node: Translator) -> object:
    """`options_set` redacts secrets, but a changed secret makes a different graph."""
    secrets = [getattr(node, each.field) for each in options_of(type(node)) if each.secret]
    return type(node), options_set(node), secrets, [child.name for child in node.children]


class Token:
    """Represents a call in `Opened.users`."""


_call: ContextVar[tuple[SharedVolume, Opened]] = ContextVar("call")
"""The call in progress in this context, and its volume."""
