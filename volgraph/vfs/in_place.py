"""The files that must be written in place, because a rename would change more than their contents."""

import errno
from stat import S_IRUSR, S_ISGID, S_ISUID, S_ISVTX, S_IWUSR

from volgraph.graph import Gfid, Iatt
from volgraph.graph.errors import ABSENT
from volgraph.graph.features import features_of
from volgraph.graph.logs import get_logger, ignoring
from volgraph.graph.staging import is_staged_for
from volgraph.graph.xattr_names import TRASH_KEY

from ..errors import StrPath
from . import dirs
from .dir_syncs import UNSUPPORTED
from .file import Mode
from .open_ops import VolumeOpens
from .resolver import Place

log = get_logger()


class InPlaceOnly(Exception):
    """The file cannot be replaced, for the reason given. It is unchanged."""


async def require_replaceable(volume: VolumeOpens, path: StrPath, target: Place, access: str = "r+b") -> None:
    """Raise `InPlaceOnly` if another inode cannot stand for this one, and EACCES unless it opens in mode `access`."""
    old = target.found
    if not old.is_file:
        raise InPlaceOnly("it is not a regular file")
    if old.mode & (S_ISUID | S_ISGID | S_ISVTX):  # the brick decides whether a write clears them
        raise InPlaceOnly("it has special mode bits")
    if volume._has_open(old.gfid):
        raise InPlaceOnly("this volume has it open")
    if old.nlink > 1 and not await _is_linked_by_trash(volume, path, target):
        raise InPlaceOnly("it has other hard links")
    if _is_open_to_caller(volume, old):
        return
    # A rename ignores the file's mode. Its xattrs are listed only to a caller who may read it.
    with ignoring(log, *ABSENT):  # another client has just replaced it
        (await volume._open_found(path, old, Mode.parse(access))).drop()


def _is_open_to_caller(volume: VolumeOpens, file: Iatt) -> bool:
    """Return whether the attributes show that the caller may read and write a file. No ACL restricts its owner."""
    caller = volume._caller
    sees_opens = not features_of(caller.top).inline_contents  # a translator may have its own reasons to refuse
    return file.uid == caller.call.uid and file.mode & (S_IRUSR | S_IWUSR) == S_IRUSR | S_IWUSR and not sees_opens


async def _is_linked_by_trash(volume: VolumeOpens, path: StrPath, target: Place) -> bool:
    """Return whether all other links are a trash's, which links a file just before a rename replaces it.

    That writer may still be running, or have been killed. Either way it has a temporary file.
    """
    gfid, has_trash = target.found.gfid, False
    with ignoring(log, errno.ENODATA, *UNSUPPORTED):
        has_trash = bool(await volume.getxattr("/", TRASH_KEY))
    if not has_trash:
        return False
    entries = (await dirs.entries(volume._caller, target.parent, names_only=True, reveal=dirs.ALL_STAGED)).whole()
    has_writer = any(is_staged_for(entry.name, target.name) for entry in entries)  # far cheaper than the search
    in_trash = await _count_links_in_trash(volume, path, gfid) if has_writer else 0
    now = (await volume._paths.child(target.parent, target.name)).iatt  # that writer may have ended meanwhile
    return now is None or now.gfid != gfid or now.nlink <= 1 + in_trash


async def _count_links_in_trash(volume: VolumeOpens, path: StrPath, gfid: Gfid) -> int:
    count = 0
    for item in await volume.list_trash(path):
        with ignoring(log, *ABSENT):
            count += (await volume.lstat(item.location)).st_ino == gfid.ino
    return count
