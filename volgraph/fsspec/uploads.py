"""Uploads for `pipe`, `put` and `cp`, which store a whole value as `Volume.put` does.

To the application these calls write to a file, so they must change nothing but its contents, and need no permission
but that to write it. Where a rename cannot achieve that, an upload raises `InPlaceOnly` before it changes the target.
"""

from __future__ import annotations

import errno
from collections.abc import Awaitable, Callable, Iterator, Mapping
from contextlib import contextmanager
from stat import S_ISGID, S_ISUID, S_ISVTX
from typing import TypeAlias

from volgraph.graph import Iatt, Loc, NewAttributes, Translator, fail
from volgraph.graph.errors import ABSENT, is_outcome_unknown
from volgraph.graph.features import features_of
from volgraph.graph.logs import best_effort, get_logger, ignoring

from ..copy.trees import CAPABILITY, NEVER_COPIED
from ..vfs import dirs
from ..vfs.file import File, Mode
from ..vfs.put import ACL_KEY, UNSUPPORTED, Upload, sync_directories
from ..vfs.staging import is_staged_for
from ..volume import Volume

log = get_logger()

Fill: TypeAlias = Callable[[File | Upload], Awaitable[object]]
"""Writes the whole value to an empty file. It may be called again, for another file."""

REFUSED = (errno.EACCES, errno.EPERM, errno.EOPNOTSUPP, errno.ENOSYS, errno.ENAMETOOLONG)
"""The errors by which a volume refuses a step that a write in place does not need."""
LABEL_KEY = "security.selinux"


class InPlaceOnly(Exception):
    """The file cannot be replaced, for the reason given. It is unchanged."""


class WholeValue(Upload):
    async def store(self, fill: Fill) -> None:
        """Run all steps. After an error, the temporary file is gone unless the volume is offline."""
        try:
            with self._unless_refused():
                await self.begin()
            await fill(self)
            with self._reporting():  # a refused write would fail in place too, after the truncation
                await self._flush()
            with self._unless_refused():
                await self.commit()
        except BaseException as error:
            self.abort(error)
            # The next call may need the space or an empty directory. A cancellation or an outage must not wait.
            is_outage = isinstance(error, OSError) and error.errno == errno.ENOTCONN
            if isinstance(error, Exception) and not is_outage and self._removal is not None:
                await self._removal
            raise

    @contextmanager
    def _unless_refused(self) -> Iterator[None]:
        try:
            yield
        except OSError as error:
            if error.errno in REFUSED and not self._may_be_stored:
                raise InPlaceOnly(error.strerror) from error
            raise


class Overwrite(WholeValue):
    """Creates a file, or replaces one and keeps its owner, mode and xattrs."""

    async def _require_replaceable(self, old: Iatt) -> None:
        if not old.is_file:
            raise InPlaceOnly("it is not a regular file")
        if old.nlink > 1 and not await self._is_linked_by_trash(old):
            raise InPlaceOnly("it has other hard links")
        if old.mode & (S_ISUID | S_ISGID | S_ISVTX):  # the brick decides whether a write clears them
            raise InPlaceOnly("it has special mode bits")
        # A rename ignores the file's mode. Its xattrs are listed only to a caller who may read it.
        with ignoring(log, *ABSENT):  # another client has just replaced it
            (await self._volume._open_found(self._path, old, Mode.parse("r+b"))).drop()

    async def _is_linked_by_trash(self, old: Iatt) -> bool:
        """A trash links a file just before a rename replaces it. That writer may still be running, or have been killed.

        The link is not the application's, and its sign is that writer's temporary file.
        """
        from volgraph.translators.features.trash import DIRECTORY_KEY  # imported late: few files have links

        target, has_trash = self._target, False
        with ignoring(log, errno.ENODATA, *UNSUPPORTED):
            has_trash = bool(await self._volume.getxattr("/", DIRECTORY_KEY))
        if not has_trash:
            return False
        entries = (await dirs.entries(self._caller, target.parent, names_only=True)).whole()
        if any(is_staged_for(entry.name, target.name) for entry in entries):
            return True
        now = await self._find(target.loc)  # that writer may have ended before the listing
        return now is None or now.gfid != old.gfid or now.nlink == 1

    async def _begin(self) -> None:
        await super()._begin()
        if self._target.iatt is not None:  # before the data, which otherwise could be written twice
            await self._keep_owner(self._target.iatt, self._file._opened)

    async def _keep_owner(self, old: Iatt, new: Iatt) -> None:
        if (old.uid, old.gid) != (new.uid, new.gid):
            await self._file.set_attributes(NewAttributes(uid=old.uid, gid=old.gid))

    def _mode_was_refused(self, error: OSError) -> None:
        if self._file._opened.mode != self._old_mode:  # a store without modes shows the same one for all files
            raise InPlaceOnly("its mode cannot be kept") from error

    async def _keep_attributes(self) -> None:
        await self._concurrently(self._keep_xattrs, super()._keep_attributes)

    async def _keep_xattrs(self) -> None:
        if self._target.iatt is None:
            return
        wanted = {name: value for name, value in (await self._old_xattrs()).items() if _is_kept(name)}
        if wanted:
            present = await self._file.xattrs()  # a label that is already right may not be settable
            for name in wanted:
                if wanted[name] != present.get(name):
                    await self._file.set_xattrs({name: wanted[name]})

    async def _old_xattrs(self) -> Mapping[str, bytes]:
        with ignoring(log, errno.ENOENT, errno.ENODATA, *UNSUPPORTED):
            return await self._volume._getxattr(self._path, None, True)
        return {}


def _is_kept(xattr: str) -> bool:
    """The ACL is copied with the mode, and a write in place would drop the capabilities."""
    return xattr == LABEL_KEY or not (xattr in (ACL_KEY, CAPABILITY) or xattr.startswith(NEVER_COPIED))


class Creation(WholeValue):
    """Creates a file, or raises EEXIST. It uses a conditional rename if the volume has one, and else a hard link."""

    def __init__(self, volume: Volume, path: str) -> None:
        super().__init__(volume, path, if_version=None)
        self._is_conditional = features_of(self._caller.top).conditional_rename

    def _require_support(self) -> None:
        """A link needs none."""

    async def _probe_support(self) -> None:
        if self._is_conditional:
            self._is_conditional = False
            with ignoring(log, errno.EOPNOTSUPP):
                await super()._probe_support()
                self._is_conditional = True

    async def _begin(self) -> None:
        if (await self._volume._paths.place(self._path)).iatt is not None:  # as with O_EXCL, even a dangling symlink
            raise fail(errno.EEXIST)
        await super()._begin()

    async def _publish(self) -> None:
        if self._is_conditional:
            await super()._publish()
            return
        caller, target = self._caller, Loc(parent=self._target.parent, name=self._target.name)
        try:
            await caller.wind(caller.changing(Translator.link), caller.call, self._staged, target)
        except OSError as error:
            self._may_be_stored = is_outcome_unknown(error)
            raise
        self._may_be_stored = True
        with best_effort(log):  # the file is stored; a scrub removes the other name
            await self._remove_staged()
        await sync_directories(caller, [target.parent], self._staged.gfid)
