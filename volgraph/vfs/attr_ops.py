"""The `Volume` methods that read and change attributes. They behave like their namesakes in `os`."""

import errno
import os
from collections.abc import Mapping
from operator import index

from volgraph.graph import NOW_NS, Graph, Iatt, NewAttributes, Translator, fail, host

from ..errors import StrPath, at_path
from .client import Caller, is_mode
from .dirs import stat_result
from .front import path_call
from .resolver import PathResolver

HIDDEN_KEYS = "trusted.afr."
"""The prefix of the changelog xattrs of `cluster/afr`. Applications can neither see nor set them."""
BRICKS_KEYS = ("trusted.gfid", "trusted.glusterfs.volume-id", "trusted.glusterfs.mdata", "trusted.pgfid.")
"""The names or prefixes of the bricks' own xattrs.

A brick silently ignores attempts to set them, as GlusterFS does, so they are refused here with EPERM.
"""


class VolumeAttributes:
    """The attribute methods of `Volume`.

    As in `os`, a non-numeric value raises TypeError. That is checked before any fop, since a brick might store it.
    """

    _is_application = True

    def __init__(self, graph: Graph, umask: int | None = None, label: str = "") -> None:
        """Wrap a running graph. `umask` defaults to the process's. With `label`, errors name `label:path`."""
        self.graph = graph
        """The running graph."""
        self._caller = Caller(graph, host.umask() if umask is None else umask, label, self._is_application)
        self._paths = PathResolver(self._caller)

    @path_call
    async def _find(self, path: StrPath, follow: bool) -> Iatt:
        return (await self._paths.find(path, follow=follow)).found

    @path_call
    async def stat(self, path: StrPath, follow_symlinks: bool = True) -> os.stat_result:
        """Return the attributes of a path. The inode number is derived from the gfid, and `st_dev` is 0.

        Raise ENOENT, ENOTDIR or ELOOP if the path cannot be resolved.
        """
        return stat_result((await self._paths.find(path, follow=follow_symlinks)).found)

    async def lstat(self, path: StrPath) -> os.stat_result:
        """Like `stat`, but do not follow a final symlink."""
        return await self.stat(path, follow_symlinks=False)

    @path_call
    async def statvfs(self, path: StrPath) -> os.statvfs_result:
        """Return the space and inode counts of the volume that holds the path."""
        place = await self._paths.find(path)
        space = await self._caller.wind(self._caller.top.statfs, self._caller.call, place.loc)
        blocks = (space.bsize, space.frsize, space.blocks, space.bfree, space.bavail)
        return os.statvfs_result((*blocks, space.files, space.ffree, space.favail, space.flag, space.namemax))

    # --- changes ---------------------------------------------------------------------------------------------------

    async def chmod(self, path: StrPath, mode: int, follow_symlinks: bool = True) -> None:
        """Set the permission bits. Raise EPERM if not permitted, and EINVAL if `mode` does not fit in 32 bits."""
        if not is_mode(index(mode)):
            raise at_path(fail(errno.EINVAL), self._caller.named(path))
        await self._setattr(path, NewAttributes(mode=mode & 0o7777), follow_symlinks)

    async def chown(self, path: StrPath, uid: int, gid: int, follow_symlinks: bool = True) -> None:
        """Set the owner and group; -1 leaves one unchanged. Raise EPERM if not permitted."""
        new = NewAttributes(uid=None if uid == -1 else index(uid), gid=None if gid == -1 else index(gid))
        await self._setattr(path, new, follow_symlinks)

    async def utime(
        self,
        path: StrPath,
        times: tuple[float, float] | None = None,
        *,
        ns: tuple[int, int] | None = None,
        follow_symlinks: bool = True,
    ) -> None:
        """Set the access and modification times, to `times` in seconds, `ns` in nanoseconds, or the current time.

        Raise EPERM if not permitted, and ValueError if both `times` and `ns` are given.
        """
        if times is not None and ns is not None:
            raise ValueError("utime: you may specify either 'times' or 'ns' but not both")
        if times is not None:
            ns = (int(times[0] * 1e9), int(times[1] * 1e9))
        access, change = (NOW_NS, NOW_NS) if ns is None else map(index, ns)
        await self._setattr(path, NewAttributes(atime_ns=access, mtime_ns=change), follow_symlinks)

    @path_call
    async def _setattr(self, path: StrPath, new: NewAttributes, follow: bool) -> None:
        place = await self._paths.find(path, follow=follow)
        if not new.empty:
            await self._caller.wind(self._caller.changing(Translator.setattr), self._caller.call, place.loc, new)

    @path_call
    async def truncate(self, path: StrPath, size: int) -> None:
        """Shrink or extend a file to `size` bytes.

        Raise EISDIR for a directory, EINVAL for another non-regular file or a negative size, and EFBIG if the size is
        too large.
        """
        size = index(size)
        if size < 0:
            raise fail(errno.EINVAL)
        place = await self._paths.find(path)
        if place.found.is_dir:
            raise fail(errno.EISDIR)
        if not place.found.is_file:
            raise fail(errno.EINVAL)
        await self._caller.wind(self._caller.changing(Translator.truncate), self._caller.call, place.loc, size)

    # --- extended attributes ---------------------------------------------------------------------------------------

    async def getxattr(self, path: StrPath, name: str | bytes, follow_symlinks: bool = True) -> bytes:
        """Return the value of an extended attribute. Raise ENODATA if it is absent, and for `trusted.afr.*`."""
        key = host.fsdecode(name)
        found = {} if key.startswith(HIDDEN_KEYS) else await self._getxattr(path, key, follow_symlinks)
        if key not in found:
            raise at_path(fail(errno.ENODATA), self._caller.named(path))
        return found[key]

    async def listxattr(self, path: StrPath, follow_symlinks: bool = True) -> list[str]:
        """Return the names of all extended attributes, except the `trusted.afr.*` changelog."""
        found = await self._getxattr(path, None, follow_symlinks)
        return [name for name in found if not name.startswith(HIDDEN_KEYS)]

    @path_call
    async def _getxattr(self, path: StrPath, name: str | None, follow: bool) -> Mapping[str, bytes]:
        place = await self._paths.find(path, follow=follow)
        return (await self._caller.wind(self._caller.top.getxattr, self._caller.call, place.loc, name)).values

    @path_call
    async def setxattr(
        self, path: StrPath, name: str | bytes, value: bytes, flags: int = 0, follow_symlinks: bool = True
    ) -> None:
        """Set an extended attribute.

        Raise EEXIST with `os.XATTR_CREATE` if it exists, ENODATA with `os.XATTR_REPLACE` if it does not, and ENOSPC if
        it does not fit. Raise EPERM if not permitted, which includes the internal attributes of bricks and mirrors.
        """
        key, data = self._settable(name), bytes(memoryview(value))  # bytes(5) would be five zeros
        flags = index(flags)
        place = await self._paths.find(path, follow=follow_symlinks)
        await self._caller.wind(
            self._caller.changing(Translator.setxattr), self._caller.call, place.loc, {key: data}, flags
        )

    @path_call
    async def removexattr(self, path: StrPath, name: str | bytes, follow_symlinks: bool = True) -> None:
        """Remove an extended attribute. Raise ENODATA if it is absent, and EPERM as for `setxattr`."""
        key = self._settable(name)
        place = await self._paths.find(path, follow=follow_symlinks)
        await self._caller.wind(self._caller.changing(Translator.removexattr), self._caller.call, place.loc, key)

    def _settable(self, name: str | bytes) -> str:
        key = host.fsdecode(name)
        if key.startswith((HIDDEN_KEYS, *BRICKS_KEYS)):
            raise fail(errno.EPERM)
        return key
