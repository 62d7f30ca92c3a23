"""A volume as the source or target of a copy."""

from __future__ import annotations

import errno
import os
import stat as mode_bits
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping
from contextlib import asynccontextmanager, suppress

import anyio

from volgraph.graph import Buffer, Call, Gfid, Loc, NewAttributes, State
from volgraph.graph.at_once import bytes_at_once
from volgraph.graph.keys import HOLDER_KEY
from volgraph.graph.lazy_attrs import define
from volgraph.graph.whole_files import WHOLE_MAX, WholeFile

from ..attaching import state_of
from ..directories import stat_result
from ..files import File, Mode
from ..overlaps import bricks_of
from ..volume_files import VolumeFiles
from .attributes import CAPABILITY, NO_HOLES, PRIVATE, ignoring_refused_xattrs, kept, mode_of, owner_of
from .room import free_in_volume, growth, most_for_a_file, no_room
from .trees import CLEAN_UP_SECONDS, Begun, Identity, identity_of

READ, WRITE, NEW = Mode.parse("rb"), Mode.parse("wb"), Mode.parse("xb")
OVER = Mode(readable=False, writable=True, create=True, exclusive=False, truncate=False, append=False)


@define
class VolumeReader:
    file: File
    size: int
    _end: int = -1
    """The end of the file, once a read has reached it. This saves the final, empty read."""

    async def read(self, size: int, offset: int) -> Buffer:
        if offset == self._end:
            return b""
        data = await self.file.pread_buffer(size, offset)
        if len(data) < size:
            self._end = offset + len(data)
        return data

    async def data_after(self, offset: int) -> tuple[int, int] | None:
        try:
            start = await self.file.seek(offset, os.SEEK_DATA)
            return start, await self.file.seek(start, os.SEEK_HOLE)
        except OSError as error:
            if error.errno == errno.ENXIO:
                return None
            if error.errno not in NO_HOLES:
                raise
        return (offset, self.size) if offset < self.size else None

    async def xattrs(self) -> Mapping[str, bytes]:
        return await self.file.xattrs()


@define
class VolumeWriter:
    file: File

    @property
    def bytes_at_once(self) -> int:
        return bytes_at_once(self.file._top)

    async def write(self, data: Buffer, offset: int) -> None:
        await self.file.pwrite(data, offset)

    async def finish(self, st: os.stat_result, size: int | None, xattrs: Mapping[str, bytes]) -> None:
        if size is not None:
            await self.file.truncate(size)
        await _finish(self.file.set_attributes, lambda name, value: self.file.set_xattrs({name: value}), st, xattrs)


@define
class VolumeTree:
    volume: VolumeFiles

    def named(self, path: str) -> str:
        return os.fsdecode(self.volume._caller.named(path))

    def bricks(self) -> frozenset[Identity]:
        found = set()
        for directory in bricks_of(self.volume.graph).values():
            with suppress(OSError):
                found.add(identity_of(os.stat(directory)))
        return frozenset(found)

    @property
    def is_remote(self) -> bool:
        return self.volume._caller.waits_for_others

    async def stat(self, path: str, follow: bool) -> os.stat_result:
        return await self.volume.stat(path, follow_symlinks=follow)

    async def entries(self, path: str) -> AsyncIterator[tuple[str, os.stat_result]]:
        async for entry in self.volume.scandir(path):
            yield entry.name, stat_result(entry.iatt)

    async def readlink(self, path: str) -> str:
        return await self.volume.readlink(path)

    async def xattrs(self, path: str, follow: bool) -> Mapping[str, bytes]:
        return await self.volume._getxattr(path, None, follow)

    @asynccontextmanager
    async def reading(self, path: str, follow: bool) -> AsyncIterator[VolumeReader]:
        async with await self.volume._open(path, READ, 0, follow) as file:
            size = (await file.stat()).st_size
            if not size:
                await self._require_bytes(file._fd.gfid)
            yield VolumeReader(file, size)

    async def _require_bytes(self, gfid: Gfid) -> None:
        """Raise ENODATA if the volume is one replica of a mirror, opened alone, and only an arbiter for this file."""
        from volgraph.translators.storage.heal_index import says_it_stands_in

        top, counters = self.volume.graph.top, b""
        key = f"trusted.afr.{top.name}"
        with suppress(OSError):  # the xattr is absent unless a mirror wrote it
            counters = (await top.getxattr(Call(), Loc(gfid), key)).values.get(key, b"") if not top.below else b""
        if says_it_stands_in(counters):
            raise OSError(errno.ENODATA, f"{top.name} has only the name of this file: other copies hold its bytes")

    @asynccontextmanager
    async def writing(
        self, path: str, follow: bool, begun: Begun, needs: int = 0, only_new: bool = False, keeps: bool = False
    ) -> AsyncIterator[VolumeWriter]:
        """Implement `Tree.writing`.

        A create that has reached a replica cannot be recalled, so it runs to completion even if the caller is
        cancelled. Otherwise an empty file would remain and look complete.
        """
        top = self.volume.graph.top
        was_up = top.state is State.UP  # if it goes down meanwhile, the open may succeed and only its reply be lost
        opening = self.volume.graph.tasks.start(self._made_or_emptied(path, follow, needs, only_new, keeps))
        try:
            file, made = await opening
        except OSError as error:
            if error.errno == errno.ENOTCONN and was_up and top.state is not State.UP and not keeps:
                error.add_note(f"{self.named(path)} may be left empty")
            raise
        except BaseException as error:
            if not isinstance(error, Exception):  # a cancellation
                with anyio.move_on_after(CLEAN_UP_SECONDS, shield=True), suppress(OSError):
                    file, made = await opening
                    file.drop()
                    begun(made)
            raise
        begun(made)
        async with file:
            yield VolumeWriter(file)

    async def _made_or_emptied(
        self, path: str, follow: bool, needs: int, only_new: bool, keeps: bool
    ) -> tuple[File, Identity | None]:
        try:
            file = await self.volume._open(path, NEW, PRIVATE, follow)
            return file, (0, file._fd.gfid.ino)
        except FileExistsError:
            if only_new:
                raise
            await self.require_room(path, follow, needs)
            return await self.volume._open(path, OVER if keeps else WRITE, PRIVATE, follow), None

    async def require_room(self, path: str, follow: bool, needs: int) -> None:
        """Raise ENOSPC if `needs` bytes are known not to fit in place of the existing file."""
        if (lacking := await self._lacks_room(path, follow, needs)) > 0:
            raise no_room(self.named(path), lacking) from None

    async def _lacks_room(self, path: str, follow: bool, needs: int) -> float:
        """Return how many bytes are known to be lacking to replace this file; zero or less if none."""
        with suppress(OSError):
            old = await self.stat(path, follow)
            more = growth(old, needs) if mode_bits.S_ISREG(old.st_mode) else 0
            if more > 0:
                caller, place = self.volume._caller, await self.volume._paths.find(path)
                space = await caller.wind(caller.top.statfs, caller.call.with_xdata({HOLDER_KEY: 1}), place.loc)
                if more > (free := free_in_volume(space)):
                    holder = (space.xdata or {}).get(HOLDER_KEY)
                    name = holder.decode(errors="replace") if isinstance(holder, bytes) else ""
                    return more - max(free, most_for_a_file(await state_of(self.volume.graph), name))
        return 0

    @property
    def whole_max(self) -> int:
        return WHOLE_MAX if self.volume.graph.top.whole_files else -1

    async def make_whole(
        self, path: str, follow: bool, st: os.stat_result, contents: Buffer, xattrs: Mapping[str, bytes]
    ) -> bool:
        """Implement `Tree.make_whole`, except for set-id bits and ACLs, which must be set in order (see `_finish`)."""
        owner, wanted = owner_of(st), kept(xattrs)
        mode = mode_of(st, owner is not None)
        if mode & ~0o777 or any(not name.startswith("user.") for name in wanted):
            return False
        uid, gid = owner or (None, None)
        file = WholeFile(contents, uid, gid, st.st_atime_ns, st.st_mtime_ns)
        try:
            return await self.volume._made_whole(path, file, mode, wanted, follow)
        except PermissionError:  # the owner or an xattr was refused: fall back to a copy without it
            return False

    async def mkdir(self, path: str) -> None:
        await self.volume.mkdir(path, 0o700)

    async def symlink(self, target: str, path: str) -> None:
        await self.volume.symlink(target, path)

    async def mknod(self, path: str, mode: int, device: int) -> None:
        await self.volume.mknod(path, mode, device)

    async def link(self, old: str, new: str) -> None:
        await self.volume.link(old, new)

    async def unlink(self, path: str) -> None:
        await self.volume.unlink(path)

    async def finish(self, path: str, st: os.stat_result, xattrs: Mapping[str, bytes]) -> None:
        follow = mode_bits.S_ISDIR(st.st_mode)
        await _finish(
            lambda new: self.volume._setattr(path, new, follow),
            lambda name, value: self.volume.setxattr(path, name, value, follow_symlinks=follow),
            st,
            xattrs,
        )


async def _finish(
    set_attributes: Callable[[NewAttributes], Awaitable[object]],
    set_xattr: Callable[[str, bytes], Awaitable[object]],
    st: os.stat_result,
    xattrs: Mapping[str, bytes],
) -> None:
    """Set the xattrs, then owner, mode and times. Capabilities come last, as a change of owner removes them."""
    wanted = kept(xattrs)
    capability = wanted.pop(CAPABILITY, None)
    try:
        for name, value in wanted.items():
            with ignoring_refused_xattrs():
                await set_xattr(name, value)
    finally:  # even if there is no space for the xattrs
        try:
            await set_attributes(_attributes(st, owner_of(st)))
        except PermissionError:
            await set_attributes(_attributes(st, None))
    if capability is not None:
        with ignoring_refused_xattrs():
            await set_xattr(CAPABILITY, capability)


def _attributes(st: os.stat_result, owner: tuple[int, int] | None) -> NewAttributes:
    uid, gid = owner or (None, None)
    mode = None if mode_bits.S_ISLNK(st.st_mode) else mode_of(st, owner is not None)
    return NewAttributes(mode, uid, gid, atime_ns=st.st_atime_ns, mtime_ns=st.st_mtime_ns)
