"""Paths of volumes for `universal_pathlib`: `UPath("volgraph:///srv/mirror.vol:/a") / "b"`."""

from typing import Any

from fsspec import get_filesystem_class
from upath import UPath

from volgraph.graph.features import INLINE_BYTES_MAX

from .fsspec.urls import url_of, usable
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

    def replace(self, target: Any) -> VolumePath:
        return self.rename(target)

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
