"""Paths of volumes for `universal_pathlib`: `UPath("volgraph:///srv/mirror.vol:/a") / "b"`."""

import errno
import os
from pathlib import Path
from typing import Any

from fsspec import get_filesystem_class
from upath import UPath

from volgraph.graph.features import INLINE_BYTES_MAX

from .copy import LocalTree, VolumeTree
from .copy.copy import refuse_aliased_source, refuse_brick
from .fsspec.urls import divided, is_same, path_text, url_of, usable
from .text import decoded, encoded

get_filesystem_class("volgraph")  # upath uses a file system's URL rules only once its class is loaded


class VolumePath(UPath):
    """A `UPath` in a volume. Its string form includes the spec, so other libraries can find the volume from it."""

    __slots__ = ()

    @classmethod
    def _transform_init_args(cls, args: Any, protocol: str, storage_options: dict[str, Any]) -> Any:
        return args, protocol, usable(storage_options)

    def __str__(self) -> str:
        if not self.is_absolute() or "spec" not in self.storage_options:
            return super().__str__()
        return url_of(self.storage_options["spec"], self.path)

    def with_segments(self, *pathsegments: Any) -> Any:
        """Build a path. A URL keeps its own volume, where upath would take only its path, and look for that here."""
        own = self.storage_options.get("spec")
        for index, segment in reversed(list(enumerate(pathsegments))):
            spec = divided(segment)[0] if isinstance(segment, str) else None
            if spec not in (None, own) and own is not None and not is_same(spec, own):
                return UPath(*pathsegments[index:])
        return super().with_segments(*pathsegments)

    def rmdir(self, recursive: bool = False) -> None:
        """Remove a directory. As in `pathlib` it must be empty, unless `recursive` is set."""
        if recursive:
            super().rmdir(recursive=True)
        else:
            self.fs.rmdir(self.path)

    def unlink(self, missing_ok: bool = False) -> None:
        """Remove a file or symlink, even a dangling one. Raise ENOENT if it is absent, unless `missing_ok`."""
        try:
            self.fs.rm_file(self.path)
        except FileNotFoundError:
            if not missing_ok:
                raise

    # --- copies and moves: upath knows no aliases of a file, and takes all paths of a protocol for one file system ----

    def rename(self, target: Any, *, recursive: bool = True, maxdepth: int | None = None, **kwargs: Any) -> Any:
        """Rename as `pathlib` does, whatever the options. Raise EXDEV for a target outside the volume."""
        if isinstance(target, str) and "://" in target and not target.startswith("/"):
            target = self._destination(target)
        elif not getattr(target, "protocol", ""):  # a plain path is one in this volume
            text = path_text(target)
            if not text.startswith("/"):
                raise ValueError(f"a volume has no working directory: {text!r} must be absolute")
            target = self.with_segments(text)
        if not self._shares_volume(target):
            raise OSError(errno.EXDEV, "Not in the same volume: use move", str(self), None, str(target))
        self.fs.mv([self.path], [target.path])  # in lists, neither is a pattern, or a directory to move into
        return target

    def replace(self, target: Any) -> Any:
        return self.rename(target)

    def move(self, target: Any, **kwargs: Any) -> Any:
        """Rename within a volume. Otherwise copy, and remove the source."""
        target = self._destination(target)
        if self._shares_volume(target):
            return self.rename(target)
        if isinstance(target, VolumePath) and target.fs._intrans:
            loss = "A rollback would lose the file: copy it, and remove the source after the commit"
            raise OSError(errno.EOPNOTSUPP, loss, str(self), None, str(target))
        return super().move(target, **kwargs)

    def copy(self, target: Any, **kwargs: Any) -> Any:
        """Copy a file or tree. Raise EINVAL for a target in a brick of the volume, or that is the source in a mount."""
        target = self._destination(target)
        if self.fs._intrans:  # the copy would miss a deferred write, and the removal of a move would cancel it
            self.fs.transaction.pending.refuse_to_use(self.fs._strip_protocol(self.path))
        if (local := _local_path(target)) is not None:
            volume = self.fs.volume
            volume._wait(refuse_brick, LocalTree(), local, VolumeTree(volume._wrapped))
            volume._wait(refuse_aliased_source, volume.stat(self.path), self.path, LocalTree(), local)
        return super().copy(target, **kwargs)

    def _copy_from(
        self, source: Any, follow_symlinks: bool = True, on_name_collision: Any = None, **kwargs: Any
    ) -> None:
        """Make the checks of `copy` for a target in a volume. The `copy` and `move` of every path class call this."""
        volume = self.fs.volume
        tree = VolumeTree(volume._wrapped)
        if (local := _local_path(source)) is not None:
            volume._wait(refuse_brick, LocalTree(), local, tree)
            if os.path.exists(local):
                volume._wait(refuse_aliased_source, os.stat(local), local, tree, self.path)
        elif isinstance(source, VolumePath):
            volume._wait(refuse_aliased_source, source.fs.volume.stat(source.path), source.path, tree, self.path)
        super()._copy_from(source, follow_symlinks, on_name_collision, **kwargs)

    def _destination(self, target: Any) -> Any:
        """Return the target of a copy or move as a path object. Unlike for `rename`, a plain path is a local one."""
        if isinstance(target, str) and target.startswith(f"{self.protocol}://"):
            return self.with_segments(target)
        return target if isinstance(target, UPath) else UPath(target)

    def _shares_volume(self, other: Any) -> bool:
        return isinstance(other, VolumePath) and bool(other.fs._which_volume() == self.fs._which_volume())

    # --- whole files --------------------------------------------------------------------------------------------------

    def read_bytes(self) -> bytes:
        return bytes(self.fs.cat_file(self.path))

    def write_bytes(self, data: Any) -> int:
        """Write as through a file in mode `wb`. A small file needs no open, unless a transaction defers the write."""
        view, fs, path = memoryview(data), self.fs, self.path
        if fs._intrans or view.nbytes > INLINE_BYTES_MAX:
            return super().write_bytes(data)
        return int(fs._write_bytes(path, bytes(view)))

    def read_text(self, encoding: str | None = None, errors: str | None = None, newline: str | None = None) -> str:
        return decoded(self.read_bytes(), encoding, errors, newline)

    def write_text(
        self, data: str, encoding: str | None = None, errors: str | None = None, newline: str | None = None
    ) -> int:
        self.write_bytes(encoded(data, encoding, errors, newline))
        return len(data)


def _local_path(path: Any) -> str | None:
    if isinstance(path, Path):
        return os.fspath(path)
    return path.path if isinstance(path, UPath) and path.protocol in ("file", "local") else None
