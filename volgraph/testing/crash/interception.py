"""Replacements for Python's file-modifying functions that record what they do below one directory.

The replacements apply to the whole process while they are installed. `UnseenSyncs` detects a program that could sync a
file without using them.
"""

import errno
import io
import mmap
import os
import stat
import sys
import tempfile
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from functools import partial
from types import FunctionType, ModuleType
from typing import Any, Protocol

from volgraph.graph.host import IS_LINUX

from .calls import Place, WatchedDirectory, found
from .model import ROOT, InitialState

if IS_LINUX:
    import fcntl
    import resource

# --- temporary monkeypatching -----------------------------------------------------------------------------------------

type Function = Callable[..., Any]


@contextmanager
def patched_globally(others: Mapping[Function, Function]) -> Iterator[None]:
    """Replace each key of `others` by its value in every loaded module, for the duration of the block.

    All modules are patched because `from os import fsync` creates a separate binding. On exit the originals are
    restored, including in modules that were imported in the meantime. The restore runs twice, in case Ctrl-C interrupts
    the first attempt.
    """
    back = {other: function for function, other in others.items()}
    try:
        try:
            _exchange(others)
            yield
        finally:
            _exchange(back)
    finally:
        _exchange(back)


def _exchange(others: Mapping[Function, Function]) -> None:
    by_id = {id(function): other for function, other in others.items()}
    for module in list(sys.modules.values()):
        if isinstance(module, ModuleType):
            names = vars(module)
            for name, value in list(names.items()):
                if id(value) in by_id:
                    names[name] = by_id[id(value)]
    for method in _methods_of_tempfile():
        defaults = method.__defaults__ or ()
        if any(id(value) in by_id for value in defaults):
            method.__defaults__ = tuple(by_id.get(id(value), value) for value in defaults)
    for supporting in (os.supports_dir_fd, os.supports_fd, os.supports_follow_symlinks):
        for function, other in others.items():
            if function in supporting:  # shutil checks these sets before it passes a dir_fd
                supporting.remove(function)
                supporting.add(other)


def _methods_of_tempfile() -> Iterator[FunctionType]:
    """Yield the methods of tempfile's classes. One of them deletes its file through a default argument, `os.unlink`."""
    for value in list(vars(tempfile).values()):
        if isinstance(value, type):
            yield from (function for function in list(vars(value).values()) if isinstance(function, FunctionType))


# --- the built-in open ------------------------------------------------------------------------------------------------
# A watched file has the usual buffer and text layers over a raw file that reports its writes.


class Disk(Protocol):
    """The functions of `os` that a watched file uses."""

    def open(self, path: Any, flags: int, mode: int = 0o777) -> int: ...
    def write(self, fd: int, data: Any) -> int: ...
    def ftruncate(self, fd: int, length: int) -> None: ...


class RawFile(io.FileIO):
    def __init__(
        self, disk: Disk, file: Any, mode: str, closefd: bool, opener: Callable[[str, int], int] | None
    ) -> None:
        self._disk = disk
        super().__init__(file, mode, closefd, opener or (lambda path, flags: disk.open(path, flags, 0o666)))

    def write(self, data: Any, /) -> int:
        return self._disk.write(self.fileno(), data)

    def truncate(self, size: int | None = None, /) -> int:
        length = self.tell() if size is None else size
        self._disk.ftruncate(self.fileno(), length)
        return length


def watched_open(
    disk: Disk,
    plain_open: Callable[..., Any],
    file: Any,
    mode: str,
    buffering: int,
    encoding: str | None,
    errors: str | None,
    newline: str | None,
    closefd: bool,
    opener: Callable[[str, int], int] | None,
) -> Any:
    """Open a file like the built-in `open`, with its changes going through `disk`. `mode` must be a writing mode."""
    # Let the real `open` reject invalid argument combinations, with its own error messages.
    plain_open(os.devnull, mode, buffering, encoding, errors, newline, True, _devnull).close()
    raw = RawFile(disk, file, mode.replace("b", "").replace("t", ""), closefd, opener)
    if buffering == 0:
        return raw
    try:
        size = buffering if buffering > 1 else max(os.fstat(raw.fileno()).st_blksize, io.DEFAULT_BUFFER_SIZE)
        buffer = io.BufferedRandom(raw, size) if "+" in mode else io.BufferedWriter(raw, size)
        if "b" in mode:
            return buffer
        text = io.TextIOWrapper(buffer, io.text_encoding(encoding), errors, newline, line_buffering=buffering == 1)
    except BaseException:
        raw.close()
        raise
    text.mode = mode  # type: ignore[misc]  # as `open` does
    return text


def _devnull(_path: str, _flags: int) -> int:
    return os.open(os.devnull, os.O_RDWR)


# --- recording changes ------------------------------------------------------------------------------------------------

# Not every build of Python has these flags of `os.pwritev`.
RWF_SYNCS = getattr(os, "RWF_DSYNC", 0) | getattr(os, "RWF_SYNC", 0)
RWF_APPEND = getattr(os, "RWF_APPEND", 0)


class Watch(WatchedDirectory):
    """Provides replacements for the built-in `open` and for functions of `os`, the latter under the same names.

    Each change below the watched directory becomes a numbered call in `log`. Everything else is passed through to the
    real functions. An fsync is only logged, not executed: power is never really lost, and this saves most of the run
    time.
    """

    def replacements(self) -> dict[Function, Function]:
        return {self._open_file: self.open_file, **{real: getattr(self, name) for name, real in self._real.items()}}

    # --- directory entries --------------------------------------------------------------------------------------------

    def open(self, path: Any, flags: int, mode: int = 0o777, *, dir_fd: int | None = None) -> int:
        real: Callable[[], int] = partial(self._real["open"], path, flags, mode, dir_fd=dir_fd)
        if flags & os.O_TMPFILE == os.O_TMPFILE:
            return self._register_tmpfile(self._at(path, dir_fd), real())
        if not flags & (os.O_CREAT | os.O_TRUNC):
            return real()
        try:
            st = os.stat(path, dir_fd=dir_fd)
        except FileNotFoundError:
            at = self._place(path if dir_fd is not None else os.path.realpath(path), dir_fd)
            if at is None or not flags & os.O_CREAT:
                return real()
            with self._change("create", self._path(at), at[0], path, needs_space=True):
                fd = real()
                self._made(at, os.fstat(fd))
                self._stamps.stamp(fd)
            return fd
        obj = self._known(st)
        if obj is None or not flags & os.O_TRUNC or flags & os.O_EXCL:
            return real()
        if not st.st_size:
            with self._touching(path, dir_fd):
                return real()
        with self._change("empty", self._display_name(obj), obj, path), self._touching(path, dir_fd):
            fd = real()
            self.log.add({("size", obj): 0})
        return fd

    def _register_tmpfile(self, directory: int | None, fd: int) -> int:
        """Register an O_TMPFILE file, which `link` may give a name later."""
        if directory is not None:
            st = os.fstat(fd)
            obj = self._objects[st.st_ino] = self.log.born(InitialState(st.st_mode, (st.st_uid, st.st_gid)))
            self._places[obj] = directory, b"(no name)"
            self._stamps.stamp(fd)
        return fd

    def open_file(
        self,
        file: Any,
        mode: str = "r",
        buffering: int = -1,
        encoding: str | None = None,
        errors: str | None = None,
        newline: str | None = None,
        closefd: bool = True,
        opener: Callable[[str, int], int] | None = None,
    ) -> Any:
        __tracebackhide__ = True
        more = (mode, buffering, encoding, errors, newline, closefd, opener)
        if not set(mode) & set("wax+") or not (opener or self._is_inside(file)):
            return self._open_file(file, *more)
        return watched_open(self, self._open_file, file, *more)

    def mkdir(self, path: Any, mode: int = 0o777, *, dir_fd: int | None = None) -> None:
        self._make("mkdir", path, dir_fd, partial(self._real["mkdir"], path, mode, dir_fd=dir_fd))

    def mkfifo(self, path: Any, mode: int = 0o666, *, dir_fd: int | None = None) -> None:
        self._make("mkfifo", path, dir_fd, partial(self._real["mkfifo"], path, mode, dir_fd=dir_fd))

    def mknod(self, path: Any, mode: int = 0o600, device: int = 0, *, dir_fd: int | None = None) -> None:
        self._make("mknod", path, dir_fd, partial(self._real["mknod"], path, mode, device, dir_fd=dir_fd))

    def symlink(self, src: Any, dst: Any, target_is_directory: bool = False, *, dir_fd: int | None = None) -> None:
        self._make("symlink", dst, dir_fd, partial(self._real["symlink"], src, dst, dir_fd=dir_fd), os.fsencode(src))

    def _make(self, call: str, path: Any, dir_fd: int | None, real: Callable[[], None], target: bytes = b"") -> None:
        at = self._place(path, dir_fd)
        if at is None:
            real()
            return
        with self._change(call, self._path(at), at[0], path, needs_space=True):
            real()
            st = os.stat(path, dir_fd=dir_fd, follow_symlinks=False)
            self._made(at, st, target)
            if stat.S_ISREG(st.st_mode):
                self._stamps.stamp(path, dir_fd)

    def _made(self, at: Place, st: os.stat_result, target: bytes = b"") -> None:
        obj = self.log.born(InitialState(st.st_mode, (st.st_uid, st.st_gid), target, st.st_rdev))
        self._objects[st.st_ino] = obj
        self._places[obj] = at
        self.log.add({("name", *at): obj})

    def link(
        self,
        src: Any,
        dst: Any,
        *,
        src_dir_fd: int | None = None,
        dst_dir_fd: int | None = None,
        follow_symlinks: bool = True,
    ) -> None:
        more = {"src_dir_fd": src_dir_fd, "dst_dir_fd": dst_dir_fd, "follow_symlinks": follow_symlinks}
        real = partial(self._real["link"], src, dst, **more)
        at = self._place(dst, dst_dir_fd)
        obj = self._at(src, src_dir_fd, follow_symlinks=False)
        if obj is None:
            obj = self._at(src, src_dir_fd)  # follow a path like /proc/self/fd/3 to a file without a name
        if at is None or obj is None:
            self._reject_cross_device(src, src_dir_fd, dst, dst_dir_fd)
            real()
            return
        with self._change("link", f"{self._display_name(obj)} as {self._path(at)}", at[0], dst, needs_space=True):
            real()
            linked = self._at(dst, dst_dir_fd, follow_symlinks=False)  # `os.link` follows a symlink at `src`
            self.log.add({("name", *at): obj if linked is None else linked})

    def rename(self, src: Any, dst: Any, *, src_dir_fd: int | None = None, dst_dir_fd: int | None = None) -> None:
        self._rename("rename", src, dst, src_dir_fd, dst_dir_fd)

    def replace(self, src: Any, dst: Any, *, src_dir_fd: int | None = None, dst_dir_fd: int | None = None) -> None:
        self._rename("replace", src, dst, src_dir_fd, dst_dir_fd)

    def _rename(self, call: str, src: Any, dst: Any, src_dir_fd: int | None, dst_dir_fd: int | None) -> None:
        real = partial(self._real[call], src, dst, src_dir_fd=src_dir_fd, dst_dir_fd=dst_dir_fd)
        one, other = self._place(src, src_dir_fd), self._place(dst, dst_dir_fd)
        if one is None or other is None:
            self._reject_cross_device(src, src_dir_fd, dst, dst_dir_fd)
            real()
            return
        with self._change("rename", f"{self._path(one)} -> {self._path(other)}", other[0], dst):
            old, new = found(src, src_dir_fd), found(dst, dst_dir_fd)
            real()
            self.check_stamp(self._path(other), old)
            self.check_stamp(self._path(other), new)
            obj = old and self._known(old)
            if old and obj is not None and (new is None or new.st_ino != old.st_ino):  # else rename(2) does nothing
                self.log.add({("name", *one): None, ("name", *other): obj})
                self._places[obj] = other
                self._forget_unlinked(new)

    def _reject_cross_device(self, src: Any, src_dir_fd: int | None, dst: Any, dst_dir_fd: int | None) -> None:
        """Fail with EXDEV if a link or rename crosses the watched directory's boundary, as for a separate disk."""
        sides = {self._place(path, dir_fd) is None for path, dir_fd in ((src, src_dir_fd), (dst, dst_dir_fd))}
        if len(sides) == 2 and found(src, src_dir_fd):
            error = OSError(errno.EXDEV, os.strerror(errno.EXDEV), src, None, dst)
            error.add_note(
                "the test directory is a disk of its own, and a file cannot be renamed to another disk."
                " Write the new file beside the old one, as with tempfile.NamedTemporaryFile(dir=directory)."
            )
            raise error

    def unlink(self, path: Any, *, dir_fd: int | None = None) -> None:
        self._remove("unlink", path, dir_fd)

    def remove(self, path: Any, *, dir_fd: int | None = None) -> None:
        self._remove("remove", path, dir_fd)

    def rmdir(self, path: Any, *, dir_fd: int | None = None) -> None:
        self._remove("rmdir", path, dir_fd)

    def _remove(self, call: str, path: Any, dir_fd: int | None) -> None:
        at = self._place(path, dir_fd)
        if at is None:
            self._real[call](path, dir_fd=dir_fd)
            return
        with self._change(call, self._path(at), at[0], path):
            st = found(path, dir_fd)
            self._real[call](path, dir_fd=dir_fd)
            if self.log.named(("name", *at)) is not None:
                self.check_stamp(self._path(at), st)
                self.log.add({("name", *at): None})
            self._forget_unlinked(st)

    def _forget_unlinked(self, st: os.stat_result | None) -> None:
        """Forget an object whose last link was removed: it does not survive a crash, and its inode may be reused."""
        if st and (st.st_nlink == 1 or stat.S_ISDIR(st.st_mode)):
            self._objects.pop(st.st_ino, None)

    # --- contents -----------------------------------------------------------------------------------------------------

    def write(self, fd: int, data: Any) -> int:
        return self._write("write", fd, data)

    def pwrite(self, fd: int, data: Any, offset: int) -> int:
        return self._write("pwrite", fd, data, offset)

    def writev(self, fd: int, buffers: Any) -> int:
        return self._write("write", fd, b"".join(buffers))

    def pwritev(self, fd: int, buffers: Any, offset: int, flags: int = 0) -> int:
        if self._of(fd) is None:
            count: int = self._real["pwritev"](fd, buffers, offset, flags)
            return count
        data, syncs = b"".join(buffers), bool(flags & RWF_SYNCS)
        with self._lock:
            if offset == -1:  # write at the file position, and advance it
                if flags & RWF_APPEND:
                    os.lseek(fd, 0, os.SEEK_END)
                return self._write("write", fd, data, syncs=syncs)
            return self._write("pwrite", fd, data, os.fstat(fd).st_size if flags & RWF_APPEND else offset, syncs=syncs)

    def _write(self, call: str, fd: int, data: Any, *offset: int, syncs: bool = False) -> int:
        obj = self._of(fd)
        write: Callable[..., int] = self._real[call]
        if obj is None or not len(data):
            return write(fd, data, *offset)
        with self._lock:
            flags, size, data = fcntl.fcntl(fd, fcntl.F_GETFL), os.fstat(fd).st_size, memoryview(data).tobytes()
            at = size if flags & os.O_APPEND else offset[0] if offset else os.lseek(fd, 0, os.SEEK_CUR)
            fills_up = len(data) > 1 and self._fills_up()
            if fills_up:
                data = data[: len(data) // 2]  # a short write; only the next call fails
            what = (
                f"{self._display_name(obj)}, {_bytes(len(data))} at {at}{', then the disk is full' if fills_up else ''}"
            )
            with self._change("write", what, obj, needs_space=not fills_up), self._touching(fd):
                count = write(fd, data, *offset)
                if at + count > size:
                    self.log.add({("size", obj): at + count})
                self.log.add({("data", obj, at): data[:count]})
                if syncs or flags & os.O_DSYNC:
                    self.log.sync_write(obj)
        return count

    def truncate(self, path: Any, length: int) -> None:
        obj = self._at(path)
        self._resize(path, obj, length, partial(self._real["truncate"], path, length))

    def ftruncate(self, fd: int, length: int) -> None:
        self._resize(fd, self._of(fd), length, partial(self._real["ftruncate"], fd, length))

    def posix_fallocate(self, fd: int, offset: int, length: int) -> None:
        """Preallocate space. This counts as a call only if the file grows."""
        obj = self._of(fd) if os.fstat(fd).st_size < offset + length else None
        self._resize(
            fd, obj, offset + length, partial(self._real["posix_fallocate"], fd, offset, length), needs_space=True
        )

    def _resize(
        self, path: Any, obj: int | None, length: int, real: Callable[[], None], needs_space: bool = False
    ) -> None:
        with self._touching(path):
            if obj is None:
                real()
                return
            with self._change(
                "truncate", f"{self._display_name(obj)} to {_bytes(length)}", obj, needs_space=needs_space
            ):
                real()
                self.log.add({("size", obj): length})

    # In-kernel copies are emulated by a read and a write, so that the log sees the bytes.

    def sendfile(self, out_fd: int, in_fd: int, offset: int | None, count: int, *more: Any) -> int:
        if self._of(out_fd) is None:
            sent: int = self._real["sendfile"](out_fd, in_fd, offset, count, *more)
            return sent
        return self.write(out_fd, _read(in_fd, count, offset))

    def copy_file_range(
        self, src: int, dst: int, count: int, offset_src: int | None = None, offset_dst: int | None = None
    ) -> int:
        return self._copy("copy_file_range", src, dst, count, offset_src, offset_dst)

    def splice(
        self,
        src: int,
        dst: int,
        count: int,
        offset_src: int | None = None,
        offset_dst: int | None = None,
        flags: int = 0,
    ) -> int:
        return self._copy("splice", src, dst, count, offset_src, offset_dst, flags)

    def _copy(
        self, call: str, src: int, dst: int, count: int, offset_src: int | None, offset_dst: int | None, *more: int
    ) -> int:
        if self._of(dst) is None:
            copied: int = self._real[call](src, dst, count, offset_src, offset_dst, *more)
            return copied
        data = _read(src, count, offset_src)
        return self.write(dst, data) if offset_dst is None else self.pwrite(dst, data, offset_dst)

    # --- attributes ---------------------------------------------------------------------------------------------------

    def chmod(self, path: Any, mode: int, *, dir_fd: int | None = None, follow_symlinks: bool = True) -> None:
        real = partial(self._real["chmod"], path, mode, dir_fd=dir_fd, follow_symlinks=follow_symlinks)
        self._chmod(self._at(path, dir_fd, follow_symlinks), mode, real)

    def fchmod(self, fd: int, mode: int) -> None:
        self._chmod(self._of(fd), mode, partial(self._real["fchmod"], fd, mode))

    def _chmod(self, obj: int | None, mode: int, real: Callable[[], None]) -> None:
        if obj is None:
            real()
            return
        with self._change("chmod", f"{self._display_name(obj)} to {mode & 0o7777:o}", obj):
            real()
            kind = stat.S_IFMT(self.log.base.objects[obj].mode)
            self.log.add({("attribute", obj, "mode"): kind | mode & 0o7777})

    def utime(self, path: Any, *times: Any, dir_fd: int | None = None, **more: Any) -> None:
        """Set timestamps. This is not a numbered call, because every file gets new ones after a power loss."""
        with self._touching(path, dir_fd, keep_mtime=True):
            self._real["utime"](path, *times, dir_fd=dir_fd, **more)

    def setxattr(self, path: Any, attribute: Any, value: Any, flags: int = 0, *, follow_symlinks: bool = True) -> None:
        real = partial(self._real["setxattr"], path, attribute, value, flags, follow_symlinks=follow_symlinks)
        self._xattr(self._at(path, None, follow_symlinks), attribute, bytes(value), real)

    def removexattr(self, path: Any, attribute: Any, *, follow_symlinks: bool = True) -> None:
        real = partial(self._real["removexattr"], path, attribute, follow_symlinks=follow_symlinks)
        self._xattr(self._at(path, None, follow_symlinks), attribute, None, real)

    def _xattr(self, obj: int | None, attribute: Any, value: bytes | None, real: Callable[[], None]) -> None:
        if obj is None:
            real()
            return
        name = os.fsdecode(attribute)
        with self._change("remove" if value is None else "set", f"{name} of {self._display_name(obj)}", obj):
            real()
            self.log.add({("attribute", obj, name): value})

    # --- syncing ------------------------------------------------------------------------------------------------------

    def fsync(self, fd: Any) -> None:
        self._sync("fsync", fd)

    def fdatasync(self, fd: Any) -> None:
        self._sync("fdatasync", fd)

    def _sync(self, call: str, fd: Any) -> None:
        obj = self._of(fd if isinstance(fd, int) else fd.fileno())
        if obj is None:
            self._real[call](fd)
            return
        with self._lock:
            try:
                with self._change(call, self._display_name(obj), obj):
                    self.log.sync(obj, data_only=call == "fdatasync")
            except OSError:
                self.log.sync_failed(obj)
                raise

    def sync(self) -> None:
        if not self._objects:
            self._real["sync"]()
            return
        with self._change("sync", "", ROOT):
            self.log.sync_all()


def _read(fd: int, count: int, offset: int | None) -> bytes:
    return os.read(fd, count) if offset is None else os.pread(fd, count, offset)


def _bytes(count: int) -> str:
    return "1 byte" if count == 1 else f"{count} bytes"


# --- detecting unobserved syncs ---------------------------------------------------------------------------------------


class UnseenSyncs:
    """Records the use of `mmap.flush()` and of child processes.

    The failure report mentions them, so that the author of a correct program does not search for a missing fsync.
    """

    def __init__(self) -> None:
        self._means: set[str] = set()

    def replacements(self) -> dict[Function, Function]:
        syncs = self

        class Map(mmap.mmap):
            def flush(self, *args: Any, **kwargs: Any) -> None:
                syncs._means.add("mmap.flush()")
                super().flush(*args, **kwargs)

        return {mmap.mmap: Map}

    @contextmanager
    def noted_in(self, means: set[str]) -> Iterator[None]:
        self._means = means
        before = resource.getrusage(resource.RUSAGE_CHILDREN)  # grows whenever a child process has exited
        try:
            yield
        finally:
            self._means = set()
        if resource.getrusage(resource.RUSAGE_CHILDREN) != before:
            means.add("a child process")
