"""The open volume of a filesystem. It follows its spec: after an edit that changes what the spec means, the next call
opens the volume anew."""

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

from volgraph.graph import Translator
from volgraph.graph.futures import running_loop
from volgraph.graph.lazy_attrs import define, field
from volgraph.graph.options import options_of
from volgraph.graph.render import options_set

from .connecting import connect_sync
from .opening import graph_of
from .shell_words import SpecWords
from .volume_sync import VolumeSync

R = TypeVar("R")

EDITED = (
    "Was edited, and needs disks that its volume still uses for {}. Close the files first, or all at once: fs.close(),"
    " with fs from fsspec.url_to_fs(URL)"
)
NAMED_MAX = 3


class NoVolume(OSError):
    """There is no such spec, or no such volume at the server.

    This is no `FileNotFoundError`: pyarrow and zarr take that for a file that is not there, and show their own message
    in place of this one."""


@define(eq=False)
class Opened:
    """A volume, the state in which the file of its spec was last seen, and what that file means."""

    volume: VolumeSync
    version: object
    meaning: object
    users: WeakSet[object] = field(init=False, factory=WeakSet)
    """Calls and transactions that are under way."""

    def is_closed(self, if_unused: bool = False) -> bool:
        """`if_unused`: close it, unless it has users or open files."""
        if if_unused and not self.volume.closed and not self.uses():
            self.volume.close()
        return self.volume.closed

    def uses(self) -> list[str]:
        """The open files, and calls. Files that the program has dropped are closed before: their buffers leave that to
        the next call on the volume, and after an edit there is none."""
        self.volume._catch_up()
        files = [os.fsdecode(file.name) for file in self.volume._wrapped._files]
        return files or ["a call or a transaction"] * bool(self.users)


@define(eq=False)
class SharedVolume:
    """What all filesystems of one process share that were made with the same arguments."""

    spec: str
    top: str | None
    wait: float | None
    params: Mapping[str, str | int]
    _opened: list[Opened] = field(init=False, factory=list)
    """The newest comes last. Those before it are of an earlier state of the spec, and still in use."""
    _opening: threading.Lock = field(init=False, factory=threading.Lock)
    _unfinished: list[Callable[[], bool]] = field(init=False, factory=list)

    @property
    def words(self) -> SpecWords:
        """The spec as a command takes it."""
        options = [word for name, value in self.params.items() for word in ("--set", f"{name}={value}")]
        options += ["--top", self.top] if self.top else []
        return SpecWords("SPEC" if "\n" in self.spec else self.spec, options)

    def before_each_call(self, work: Callable[[], bool]) -> None:
        """Until it answers that it is finished."""
        self._unfinished.append(work)

    def _finish(self) -> None:
        for work in list(self._unfinished):
            if work():
                self._unfinished.remove(work)

    def ready(self) -> Opened | None:
        """The volume, unless `open` has something to do first."""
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
        """EBUSY: an edited spec needs disks that files of the volume before still use."""
        try:
            return self._open()
        except FileNotFoundError as error:
            raise NoVolume(error.errno, error.strerror, error.filename) from error
        except OSError as error:
            if error.errno != errno.EBUSY or not self._opened:
                raise
        gc.collect()  # a file that the program has dropped may be open until then
        return self._open()

    def _open(self) -> Opened:
        with self._opening:
            self._finish()
            if (found := self._up_to_date()) is not None:
                return found
            version = self._version()
            meaning = None if version is None else self._meaning()  # a spec that is half saved closes nothing
            for last in self._opened[-1:]:
                if not last.is_closed() and last.meaning == meaning:
                    last.version = version  # only this volume may know which of its copies is behind
                    return last
            self._opened = [each for each in self._opened if not each.is_closed(if_unused=True)]
            try:
                volume = connect_sync(self.spec, self.top, self.wait, self.params)
            except OSError as error:
                if error.errno == errno.EBUSY and self._opened:
                    uses = [use for each in self._opened for use in each.uses()]
                    named = ", ".join(uses[:NAMED_MAX]) + " and others" * (len(uses) > NAMED_MAX)
                    raise OSError(errno.EBUSY, EDITED.format(named), self.spec) from error
                raise
            self._opened.append(Opened(volume, version, meaning))
            return self._opened[-1]

    def run(self, work: Callable[[VolumeSync], R]) -> R:
        """All steps of the work use one volume, also if the spec is edited meanwhile. It has a context of its own:
        nothing has to be taken back there, and an interrupt could prevent that."""
        opened, context = self.ready() or self.open(), copy_context()
        context.run(_call.set, (self, opened))
        opened.users.add(token := Token())
        try:
            return context.run(work, opened.volume)
        finally:
            opened.users.discard(token)

    @contextmanager
    def call(self, opened: Opened) -> Iterator[None]:
        """The same for coroutines, which an interrupt ends only where they wait."""
        call = _call.set((self, opened))
        opened.users.add(token := Token())
        try:
            yield
        finally:
            opened.users.discard(token)
            _call.reset(call)

    def in_use_by(self, user: object) -> Callable[[], None]:
        """Keep the volume of the call under way open, until the answer is called or the user is gone."""
        users = _call.get()[1].users
        users.add(user)
        return partial(users.discard, user)

    def close(self) -> None:
        if self._unfinished:
            with self._opening:
                self._finish()
        opened, self._opened = self._opened, []
        for each in opened:
            each.volume.close()

    def _meaning(self) -> object:
        """The same for all ways to write one graph. SpecError."""
        return {node.name: _meaning_of(node) for node in graph_of(self.spec, self.top, self.params).nodes}

    def _version(self) -> object:
        """None for a spec without a file, and for a file that is gone: its volume stays as it is."""
        try:
            found = os.stat(self.spec)
        except (OSError, ValueError):
            return None
        return found.st_dev, found.st_ino, found.st_size, found.st_mtime_ns, found.st_ctime_ns


def _meaning_of(node: Translator) -> object:
    """`options_set` redacts secrets, but a changed secret makes a different graph."""
    secrets = [getattr(node, each.field) for each in options_of(type(node)) if each.secret]
    return type(node), options_set(node), secrets, [child.name for child in node.children]


class Token:
    """Stands for a call."""


_call: ContextVar[tuple[SharedVolume, Opened]] = ContextVar("call")
"""The call that is under way here, and its volume."""
