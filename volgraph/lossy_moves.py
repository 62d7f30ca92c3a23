"""A check for a move that rename(2) allows but mv(1) refuses, because it would lose a file."""

from __future__ import annotations

import errno
import os
from stat import S_ISLNK

from .errors import StrPath
from .volume import Volume
from .volume_names import NO_OBJECT


async def refuse_link_onto_its_file(volume: Volume, old: StrPath, new: StrPath) -> None:
    """Raise EINVAL if a symlink would replace the file that it points to."""
    try:
        if not S_ISLNK((await volume.lstat(old)).st_mode):
            return
        is_its_file = os.path.samestat(await volume.stat(old), await volume.lstat(new))
    except OSError as error:
        if error.errno in NO_OBJECT:
            return
        raise
    if is_its_file:
        raise OSError(errno.EINVAL, "Is a symlink to the file that it would replace", str(old), None, str(new))
