"""Directory listings that include staged files, which `listdir` omits."""

import os

from volgraph.vfs import dirs


async def raw_listdir(volume, path="/"):
    """Return the sorted names in a directory of a `Volume`, as bytes if `path` is."""
    place = await volume._paths.find(path)
    listed = await dirs.entries(volume._caller, place.found.gfid, names_only=True, reveal=dirs.ALL_STAGED)
    return sorted(entry.name if isinstance(path, bytes) else os.fsdecode(entry.name) for entry in listed.whole())


def raw_listdir_sync(volume, path="/"):
    """Like `raw_listdir`, for a `VolumeSync`."""
    return volume._wait(raw_listdir, volume._wrapped, path)
