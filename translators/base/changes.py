"""`ChangeHook`: one method around every fop that removes a directory entry or changes the contents of a file."""

import errno
import os
import posixpath
from collections.abc import AsyncIterator, Awaitable, Callable, Hashable
from contextlib import asynccontextmanager, nullcontext
from functools import partial
from typing import Any

import attrs

from volgraph.graph import (
    NULL_GFID,
    ROOT_GFID,
    Acknowledged,
    Buffer,
    Call,
    Changed,
    Copied,
    Fd,
    Features,
    Gfid,
    Iatt,
    Loc,
    Made,
    NewAttributes,
    Removed,
    Renamed,
    ReplyFuture,
    Written,
    host,
)
from volgraph.graph.errors import ABSENT, normalize_errno
from volgraph.graph.features import InlineFile
from volgraph.graph.helpers import entries_of
from volgraph.graph.logs import best_effort, get_logger
from volgraph.graph.runtime.syscalls import KEEP_SIZE
from volgraph.graph.staging import is_staged, staged_name
from volgraph.graph.xdata import CHECK_ONLY_KEY, IF_TARGET_KEY, LOST_KEY, PRE_IMAGE_KEY
from volgraph.translators.common.missed_changes import check_expected, expected_by, expecting, is_from_mirror
from volgraph.translators.storage.strict.mode import BrickKind, kind_of
from volgraph.translators.storage.strict.parking import PARKING_GFID

from .paths import PathTracker

log = get_logger()


@attrs.frozen
class Change:
    """What a fop is about to do to one object."""

    fop: str
    """The name of the fop, such as `unlink` or `writev`."""
    call: Call
    target: Loc | Fd
    """The object, as the fop names it. For a rename it is the entry that is replaced."""
    path: str | None
    """Its last known path, or None. See `PathTracker.path_of`."""
    old: Iatt | None
    """Its attributes before the change. None for a new or restored object, and for one that cannot be examined."""
    size: int | None
    """Its size if the fop succeeds in full. None if the directory entry is removed or replaced."""
    overwrites: bool = False
    """Whether existing bytes are overwritten or cut off. An append overwrites none."""
    source: str | None = None
    """For a rename: the last known path of the object that takes this one's place."""

    @property
    def removes(self) -> bool:
        """Whether the object loses its last name."""
        return self.size is None and (self.old is None or self.old.is_dir or self.old.nlink <= 1)

    @property
    def growth(self) -> int:
        """The number of bytes by which the total size of all regular files grows. Negative if it shrinks.

        A file counts once, however many names it has, and not at all if it has none.
        """
        if self.old is None:
            return self.size or 0
        if not self.old.is_file or not self.old.nlink or (self.size is None and not self.removes):
            return 0
        return (self.size or 0) - self.old.size

    @property
    def from_mirror(self) -> bool:
        """Whether a mirror above sends this removal to each of its replicas, and expects the object to be gone."""
        return is_from_mirror(self.call)

    @property
    def from_put(self) -> bool:
        """Whether the object is the temporary file of a `Volume.put` or, in a rename, is replaced by one."""
        path = self.source if self.fop == "rename" else self.path
        return path is not None and is_staged(host.fsencode(posixpath.basename(path)))

    def call_for_move(self) -> Call:
        """Return the call for a rename to a free name that takes the place of this unlink.

        A pool above names the file that it means to remove. That rename, or this method, raises ESTALE for any other.
        """
        expected = expected_by(self.call)
        if expected is None or self.old is None:
            return self.call.with_xdata(None)
        check_expected(expected, self.old.gfid)
        return self.call.with_xdata({PRE_IMAGE_KEY: expecting(NULL_GFID, self.old.gfid), CHECK_ONLY_KEY: 1})

    def call_for_unlink(self) -> Call:
        """Return the call with which this unlink removes only `old`, and raises ESTALE for a file that has replaced it.

        The child must have the feature `conditional_rename`.
        """
        call = self.call
        is_checked = call.internal or call.asked(PRE_IMAGE_KEY) is not None  # by a mirror or a pool above
        if is_checked or self.old is None:
            return call
        return call.with_xdata({**(call.xdata or {}), PRE_IMAGE_KEY: expecting(self.old.gfid), CHECK_ONLY_KEY: 1})


type Effect = Callable[[int], tuple[int | None, bool]]
"""Maps the old size of an object to `Change.size` and `Change.overwrites`."""


def _removal(old: int) -> tuple[None, bool]:
    return None, False


def _resize(size: int) -> Effect:
    return lambda old: (size, size < old)


def _write(offset: int, length: int, *, extends: bool = True, overwrites: bool = True) -> Effect:
    return lambda old: (
        max(old, offset + length) if extends and length > 0 else old,
        overwrites and length > 0 and offset < old,
    )


def _append(length: int) -> Effect:
    return lambda old: (old + length, False)


@attrs.define(eq=False)
class ChangeHook(PathTracker):
    """A translator that sees, refuses or replaces every change of contents by overriding `around`.

    The changes are `unlink`, `rmdir`, a `rename` that replaces an object, `open` and `create` with O_TRUNC, a `mknod`
    with inline contents, `setattr` with a size, and every fop that writes, truncates or allocates. Each costs one
    extra `stat` or `lookup`. The changes of one object pass through `around` one at a time.

    On a replica, a heal may remove an object and restore it under another name. That is a change with the fop `link`.
    """

    _last_waiters: dict[Hashable, ReplyFuture[None]] = attrs.field(init=False, factory=dict, repr=False)
    """For each key that is `locked`, the future that the last task in its queue resolves when it is done."""

    async def around[R](self, change: Change, apply: Callable[[], Awaitable[R]]) -> R:
        """Handle a change: `await apply()` sends the fop to the child, and its reply must be returned.

        Raise an `OSError` to refuse the change.
        """
        return await apply()

    def watches(self, fop: str, target: Loc | Fd) -> bool:
        """Return False to send this fop directly to the child, without the `stat` and without `around`."""
        return True

    def temporary_beside(self, place: Loc) -> Loc:
        """Return an unused entry in the same directory. A volume hides it, and lets it expire, like that of a `put`."""
        return Loc(parent=place.parent, name=staged_name(place.name, self.seams.random))

    async def is_lost(self, gfid: Gfid) -> bool:
        """Return whether a pool below has the entry of a file, and is certain that no disk has its data."""
        with best_effort(log):
            return LOST_KEY in (await self.child.getxattr(Call(), Loc(gfid), LOST_KEY)).values
        return False

    async def count_bytes(self) -> int:
        """Walk the child, and return the total that `Change.growth` changes.

        Unlike a walk of `files`, this includes the directories that a heal has parked, to move or empty them later.
        """
        directories = [ROOT_GFID] if kind_of(self) is BrickKind.OTHER else [ROOT_GFID, PARKING_GFID]
        call, sizes = Call(pid=-1), dict[Gfid, int]()
        while directories:
            parent = directories.pop()
            for entry in await _unless_absent(entries_of(self.child, call, parent, True)) or ():
                found = entry.iatt or await _unless_absent(self._attributes(call, Loc(parent=parent, name=entry.name)))
                if found is not None and found.gfid not in sizes:
                    sizes[found.gfid] = found.size if found.is_file and found.nlink else 0
                    if found.is_dir:
                        directories.append(found.gfid)
        return sum(sizes.values())

    @asynccontextmanager
    async def locked(self, key: Hashable) -> AsyncIterator[None]:
        """Exclude the other tasks that lock an equal key on this node. The lock is fair and not reentrant.

        `around` runs with the object's gfid locked, so use keys of another type, such as strings.
        """
        previous, done = self._last_waiters.get(key), ReplyFuture[None]()
        self._last_waiters[key] = done

        def unlock() -> None:
            if self._last_waiters[key] is done:
                del self._last_waiters[key]
            done.resolve(None)

        try:
            if previous is not None:
                await previous
            yield
        finally:
            if previous is None:
                unlock()
            else:  # a cancelled waiter must not let its successor overtake the holder
                previous.when_settled(unlock)

    def features(self, inherited: Features) -> Features:
        """Keep the fast paths: none of them changes contents without one of the fops below."""
        return super().features(inherited)

    # --- from a fop to a `Change` -------------------------------------------------------------------------------------

    def _intercept(self, fop: str, target: Loc | Fd, effect: Effect, call: Call, *args: Any) -> Awaitable[Any]:
        is_purge = isinstance(target, Loc) and target.parent == PARKING_GFID  # the removal was seen when it was parked
        if is_purge or not self.watches(fop, target):
            answer: Awaitable[Any] = getattr(self.child, fop)(call, *args)
            return answer
        return self._examine_and_apply(fop, target, effect, call, args)

    async def _examine_and_apply(
        self, fop: str, target: Loc | Fd, effect: Effect, call: Call, args: tuple[Any, ...]
    ) -> Any:
        """Lock the entry and then its object, so that `Change.old` is still true when the fop is applied."""
        apply = partial(getattr(self.child, fop), call, *args)
        entry, gfid = _entry_of(fop, target), target.gfid
        async with self.locked((entry.parent, entry.name)) if entry else nullcontext():
            while True:
                async with self.locked(gfid) if gfid != NULL_GFID else nullcontext():
                    try:
                        old = await self._attributes(call, entry or target)
                    except FileNotFoundError:
                        return await apply()
                    if entry and old is not None and old.gfid != gfid:
                        gfid = old.gfid
                        continue
                    if fop == "rename" and _is_at(args[0], target, old):  # onto itself
                        return await apply()
                    if old is not None and call.asked(IF_TARGET_KEY) not in (None, old.gfid):  # it will be refused
                        return await apply()
                    source = await self.path_of(args[0]) if fop == "rename" else None
                    size, overwrites = effect(0 if old is None else old.size)
                    change = Change(fop, call, target, await self.path_of(target), old, size, overwrites, source)
                    try:
                        return await self.around(change, apply)
                    except OSError as error:
                        normalize_errno(error)
                        raise

    async def _attributes(self, call: Call, target: Loc | Fd) -> Iatt | None:
        """Return the attributes of an object. Raise ENOENT or ENOTCONN, and return None after any other error.

        A damaged file cannot be examined, but can still be removed or replaced.
        """
        call = attrs.evolve(call, xdata=None, attributes=True)
        try:
            if isinstance(target, Fd):
                return (await self.child.fstat(call, target)).iatt
            if target.gfid == NULL_GFID:
                return (await self.child.lookup(call, target)).iatt
            return (await self.child.stat(call, target)).iatt
        except OSError as error:
            if error.errno in (errno.ENOENT, errno.ENOTCONN):
                raise
            return None

    # --- directory entries --------------------------------------------------------------------------------------------

    def unlink(self, call: Call, loc: Loc, xflags: int = 0) -> Awaitable[Removed]:
        return self._intercept("unlink", loc, _removal, call, loc, xflags)

    def rmdir(self, call: Call, loc: Loc, xflags: int = 0) -> Awaitable[Removed]:
        return self._intercept("rmdir", loc, _removal, call, loc, xflags)

    def rename(self, call: Call, old: Loc, new: Loc) -> Awaitable[Renamed]:
        return self._intercept("rename", new, _removal, call, old, new)

    def link(self, call: Call, old: Loc, new: Loc) -> Awaitable[Made]:
        if call.internal and self.watches("link", new):
            return self._link_or_restore(call, old, new)
        return self.child.link(call, old, new)

    async def _link_or_restore(self, call: Call, old: Loc, new: Loc) -> Made:
        apply = partial(self.child.link, call, old, new)
        async with self.locked(old.gfid):
            found = await self._attributes(call, old)
            if found is None or (found.nlink and not found.is_dir):
                return await apply()
            size = found.size if found.is_file else 0
            return await self.around(Change("link", call, new, await self.path_of(new), None, size), apply)

    def create(self, call: Call, loc: Loc, flags: int, mode: int, umask: int, fd: Fd) -> Awaitable[Made]:
        if not flags & os.O_TRUNC or flags & os.O_EXCL:
            return self.child.create(call, loc, flags, mode, umask, fd)
        return self._intercept("create", loc, _resize(0), call, loc, flags, mode, umask, fd)

    def mknod(self, call: Call, loc: Loc, mode: int, rdev: int, umask: int) -> Awaitable[Made]:
        if self.watches("mknod", loc) and (file := InlineFile.of(call)) is not None:
            return self._create_inline(call, loc, len(file.contents), mode, rdev, umask)
        return self.child.mknod(call, loc, mode, rdev, umask)

    async def _create_inline(self, call: Call, loc: Loc, size: int, mode: int, rdev: int, umask: int) -> Made:
        change = Change("mknod", call, loc, await self.path_of(loc), None, size)
        return await self.around(change, partial(self.child.mknod, call, loc, mode, rdev, umask))

    # --- file data ----------------------------------------------------------------------------------------------------

    def open(self, call: Call, loc: Loc, flags: int, fd: Fd) -> Awaitable[Acknowledged]:
        if not flags & os.O_TRUNC:
            return self.child.open(call, loc, flags, fd)
        return self._intercept("open", loc, _resize(0), call, loc, flags, fd)

    def truncate(self, call: Call, loc: Loc, size: int) -> Awaitable[Changed]:
        return self._intercept("truncate", loc, _resize(size), call, loc, size)

    def ftruncate(self, call: Call, fd: Fd, size: int) -> Awaitable[Changed]:
        return self._intercept("ftruncate", fd, _resize(size), call, fd, size)

    def setattr(self, call: Call, loc: Loc, new: NewAttributes) -> Awaitable[Changed]:
        if new.size is None:
            return self.child.setattr(call, loc, new)
        return self._intercept("setattr", loc, _resize(new.size), call, loc, new)

    def fsetattr(self, call: Call, fd: Fd, new: NewAttributes) -> Awaitable[Changed]:
        if new.size is None:
            return self.child.fsetattr(call, fd, new)
        return self._intercept("fsetattr", fd, _resize(new.size), call, fd, new)

    def writev(self, call: Call, fd: Fd, data: Buffer, offset: int, flags: int = 0) -> Awaitable[Written]:
        effect = _append(len(data)) if (flags | fd.flags) & os.O_APPEND else _write(offset, len(data))
        return self._intercept("writev", fd, effect, call, fd, data, offset, flags)

    def fallocate(self, call: Call, fd: Fd, flags: int, offset: int, length: int) -> Awaitable[Changed]:
        effect = _write(offset, length, extends=not flags & KEEP_SIZE, overwrites=False)
        return self._intercept("fallocate", fd, effect, call, fd, flags, offset, length)

    def discard(self, call: Call, fd: Fd, offset: int, length: int) -> Awaitable[Changed]:
        return self._intercept("discard", fd, _write(offset, length, extends=False), call, fd, offset, length)

    def zerofill(self, call: Call, fd: Fd, offset: int, length: int) -> Awaitable[Changed]:
        return self._intercept("zerofill", fd, _write(offset, length), call, fd, offset, length)

    async def copy_file_range(
        self, call: Call, fd_in: Fd, offset_in: int, fd_out: Fd, offset_out: int, length: int, flags: int = 0
    ) -> Copied:
        source = await self._attributes(call, fd_in)  # callers ask for far more than the source has
        effect = _write(offset_out, length if source is None else min(length, source.size - offset_in))
        args = fd_in, offset_in, fd_out, offset_out, length, flags
        reply: Copied = await self._intercept("copy_file_range", fd_out, effect, call, *args)
        return reply


async def _unless_absent[R](answer: Awaitable[R]) -> R | None:
    try:
        return await answer
    except OSError as error:
        if error.errno not in ABSENT:
            raise
        return None


def _entry_of(fop: str, target: Loc | Fd) -> Loc | None:
    """Return the directory entry, without a gfid, if the fop acts on whatever object is there."""
    if isinstance(target, Loc) and (fop in ("unlink", "rmdir", "rename", "create") or target.gfid == NULL_GFID):
        return Loc(NULL_GFID, target.parent, target.name)
    return None


def _is_at(loc: Loc, entry: Loc | Fd, found: Iatt | None) -> bool:
    """Return whether `loc` names that entry, or the object that was found there."""
    is_entry = isinstance(entry, Loc) and (loc.parent, loc.name) == (entry.parent, entry.name)
    return is_entry or (found is not None and found.gfid == loc.gfid)
