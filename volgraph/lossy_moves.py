"""A move that rename(2) allows, and that mv(1) refuses, as a file would be lost."""

from __future__ import annotations

import errno
import os
from stat import S_ISLNK

from .errors import StrPath
from .volume import Volume
from .volume_names import NO_OBJECT


async def refuse_link_onto_its_file(volume: Volume, old: StrPath, new: StrPath) -> None:
    """EINVAL: a symlink would take the place of the file that it leads to."""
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
