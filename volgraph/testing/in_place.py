"""An overwrite that keeps the file's gfid, for checks and tests of data writes. `write_bytes` replaces the file."""

from typing import Any

from volgraph.errors import StrPath
from volgraph.graph.features import InlineFile
from volgraph.vfs.file import WRITE, File, octets
from volgraph.vfs.file_ops import VolumeFiles
from volgraph.vfs.front import path_call, volume_call
from volgraph.vfs.resolver import Place


def write_in_place(volume: Any, path: StrPath, data: bytes) -> Any:
    """Like `write_bytes` of a `Volume` or a `VolumeSync`, but truncate and rewrite an existing file."""
    if isinstance(volume, VolumeFiles):
        return _write(volume, path, data)
    return volume._wait(_write, volume._wrapped, path, data)


@volume_call
async def _write(volume: VolumeFiles, path: StrPath, data: bytes) -> int:
    view = octets(data)
    if (file := await _create_or_truncate(volume, path, InlineFile(view))) is None:
        return len(view)
    async with file:
        return await file.write(view)


@path_call
async def _create_or_truncate(volume: VolumeFiles, path: StrPath, file: InlineFile) -> File | None:
    result = await volume._create_or_find(path, file, 0o666 & ~volume._caller.umask, {}, True)
    if isinstance(result, Place):
        return await volume._open_resolved(path, result, WRITE)
    return None if result else await volume._open(path, WRITE, 0o666)
