"""Uploads for `pipe`, `put` and `cp`, which store a whole value as `Volume.put` does.

To the application these calls write to a file, so they must change nothing but its contents, and need no permission
but that to write it. Where a rename cannot achieve that, an upload raises `InPlaceOnly` before it changes the target.
"""

import errno
from collections.abc import Awaitable, Callable, Iterator, Mapping
from contextlib import contextmanager
from stat import S_ISGID, S_ISUID, S_ISVTX

from volgraph.graph import Iatt, Loc, NewAttributes, Translator, fail
from volgraph.graph.errors import ABSENT, is_outcome_unknown
from volgraph.graph.features import features_of
from volgraph.graph.logs import best_effort, get_logger, ignoring
lazy from volgraph.translators.features.trash import DIRECTORY_KEY

from ..copy.trees import CAPABILITY, NEVER_COPIED
from ..errors import TRIES_MAX
from ..vfs import dirs
from ..vfs.file import File, Mode
from ..vfs.put import ACL_KEY, NOT_PERMITTED, UNSUPPORTED, Upload, sync_directories
from ..vfs.staging import is_staged_for
from ..volume import Volume

log = get_logger()

type Fill = Callable[[File | Upload], Awaitable[object]]
"""Writes the whole value to an empty file. It may be called again, for another file."""

LABEL_KEY = "security.selinux"


class InPlaceOnly(Exception):
    """The file cannot be replaced, for the reason given. It is unchanged."""


class WholeValue(Upload):
    """An upload whose data can be produced again, so that its caller can fall back to a write in place."""

    _volume: Volume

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
            if error.errno in NOT_PERMITTED and not self._may_be_stored:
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
        """Return whether all other links are a trash's, which links a file just before a rename replaces it.

        That writer may still be running, or have been killed. Either way it has a temporary file.
        """
        volume, target, has_trash = self._volume, self._target, False
        with ignoring(log, errno.ENODATA, *UNSUPPORTED):
            has_trash = bool(await volume.getxattr("/", DIRECTORY_KEY))
        if not has_trash:
            return False
        in_trash = 0
        entries = (await dirs.entries(self._caller, target.parent, names_only=True)).whole()
        if any(is_staged_for(entry.name, target.name) for entry in entries):  # far cheaper than a search of the trash
            for item in await volume.list_trash(self._path):
                with ignoring(log, *ABSENT):
                    in_trash += (await volume.lstat(item.location)).st_ino == old.gfid.ino
        now = await self._find(target.loc)  # that writer may have ended meanwhile
        return now is None or now.gfid != old.gfid or now.nlink <= 1 + in_trash

    async def _begin(self, small: bytes | None = None) -> None:
        await super()._begin()  # never inline, since the xattrs are copied through the open file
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
        old = await self._old_xattrs(self._target.iatt)
        wanted = {name: value for name, value in old.items() if _is_kept(name)}
        present = await self._file.xattrs() if wanted else {}
        for name, value in wanted.items():
            if present.get(name) == value:  # a label that is already right may not be settable
                continue
            if name in present and name != LABEL_KEY:  # a plugin's nonce or checksum, or a default that was changed
                raise InPlaceOnly(f"the stack gives a new file its own {name}")
            await self._file.set_xattrs({name: value})

    async def _old_xattrs(self, old: Iatt | None) -> Mapping[str, bytes]:
        """Return the xattrs of `old`, or of the file that has replaced it. Its directory may have been renamed."""
        caller = self._caller
        for _ in range(TRIES_MAX):
            if old is None:
                return {}
            try:
                return (await caller.wind(caller.top.getxattr, caller.call, Loc(old.gfid), None)).values
            except OSError as error:
                if error.errno in (errno.ENODATA, *UNSUPPORTED):
                    return {}
                if error.errno not in ABSENT:
                    raise
            old = await self._find(self._target.loc)
        raise fail(errno.ESTALE)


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

    async def _begin(self, small: bytes | None = None) -> None:
        if (await self._volume._paths.place(self._path)).iatt is not None:  # as with O_EXCL, even a dangling symlink
            raise fail(errno.EEXIST)
        await super()._begin(small)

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
