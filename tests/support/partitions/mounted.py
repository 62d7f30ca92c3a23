"""The workloads through a mount. The client serves it on its event loop, and makes the system calls in threads."""

import fcntl
import os
import struct
import time
from contextlib import ExitStack, asynccontextmanager, contextmanager, suppress

from anyio.to_thread import run_sync

from tests.support.partitions.workloads import CATALOG, Workloads, catalog_line, catalog_version
from volgraph.fuse.mount import mounted

CACHE_SECONDS = 3600  # so that no expiry hides a missing invalidation
OPEN_FLAGS = {"r+": os.O_RDWR, "a+": os.O_WRONLY | os.O_APPEND, "x": os.O_WRONLY | os.O_CREAT | os.O_EXCL}
CATALOG_NAMES = 8
NAME_SECONDS = 4
CHANGES_PER_LOCK = 3
HOLD_SECONDS = 0.5
SPOOL_NAMES, SPOOL_BURST = 100, 8


@asynccontextmanager
async def mounted_workloads(vol, directory, flags, record, rng):
    directory.mkdir()
    async with mounted(vol.graph, str(directory), cache=CACHE_SECONDS, flags=flags):
        yield MountWorkloads(MountedVolume(directory), record, rng)


def set_lock(fd, type):
    """Lock a file for this descriptor. The threads of a process would be one owner, and two of those can deadlock."""
    fcntl.fcntl(fd, fcntl.F_OFD_SETLKW, struct.pack("hhqqi4x", type, os.SEEK_SET, 0, 0, 0))


class MountedVolume:
    """The methods of `Volume` that the workloads use."""

    def __init__(self, root):
        self._root = root

    def local(self, path):
        return self._root / path.removeprefix("/")

    async def open(self, path, mode):
        return MountedFile(await run_sync(os.open, self.local(path), OPEN_FLAGS[mode]))

    async def read_bytes(self, path):
        return await run_sync(self.local(path).read_bytes)

    async def write_bytes(self, path, data):
        await run_sync(self.local(path).write_bytes, data)

    async def listdir(self, path):
        return await run_sync(os.listdir, self.local(path))

    async def rename(self, old, new):
        await run_sync(os.rename, self.local(old), self.local(new))

    async def unlink(self, path):
        await run_sync(os.unlink, self.local(path))


class MountedFile:
    def __init__(self, fd):
        self._fd = fd

    async def pread(self, size, offset):
        return await run_sync(os.pread, self._fd, size, offset)

    async def pwrite(self, data, offset):
        await run_sync(os.pwrite, self._fd, data, offset)

    async def write(self, data):
        await run_sync(os.write, self._fd, data)

    async def tell(self):
        """Return 0, so that the log is not read. Only write-only appends stay whole on every kernel."""
        return 0

    async def close(self):
        await run_sync(os.close, self._fd)

    @asynccontextmanager
    async def lock(self):
        await run_sync(set_lock, self._fd, fcntl.F_WRLCK)
        try:
            yield
        finally:
            await run_sync(set_lock, self._fd, fcntl.F_UNLCK)


@contextmanager
def opened(path, flags):
    fd = os.open(path, flags)
    try:
        yield fd
    finally:
        os.close(fd)


def by_stat(path):
    found = path.stat()
    return [found.st_ino, found.st_size]


def by_reading(path):
    return catalog_version(path.read_text())


class MountWorkloads(Workloads):
    async def _read_log_size(self):
        """Do nothing, since the kernel's attributes may lag. The catalog checks them under a lock."""

    async def _probe(self, message):
        """Likewise for its entries."""

    async def spool(self):
        """Create files in quick succession, under the eager lock of a directory in which others want the same names."""
        await run_sync(self._fill_spool)

    def _fill_spool(self):
        directory = f"/spool/{int(time.monotonic() / NAME_SECONDS)}"
        self.vol.local(directory).mkdir(exist_ok=True)
        for number in self.rng.sample(range(SPOOL_NAMES), SPOOL_BURST):
            path, content = f"{directory}/{number}", self.record.unique()
            with (
                suppress(FileExistsError),
                self.record("create", (path, content)),
                opened(self.vol.local(path), OPEN_FLAGS["x"]) as fd,
            ):
                os.write(fd, content.encode())

    async def catalog(self):
        """Cache a directory, wait for its lock, inspect it, and replace, extend or remove some of its files."""
        await run_sync(self._use_catalog)

    def _use_catalog(self):
        first = int(time.monotonic() / NAME_SECONDS)  # names retire, since a failed change may apply at any later time
        paths = [self.vol.local(f"{CATALOG}/{number}") for number in range(first, first + CATALOG_NAMES)]
        with ExitStack() as stack:
            self._observe(paths)
            held = []
            for path in paths[::2]:  # with nocto these opens are deferred, while the lock's holder replaces the files
                with suppress(FileNotFoundError):
                    fd = stack.enter_context(opened(path, os.O_RDONLY))
                    held.append((fd, os.fstat(fd).st_ino))
            time.sleep(self.rng.uniform(0, HOLD_SECONDS))
            with opened(self.vol.local(f"{CATALOG}.lock"), os.O_RDWR | os.O_CREAT) as lock:
                set_lock(lock, fcntl.F_WRLCK)
                with self._under_lock(lock, "inspect") as op:
                    op.result = self._observe(paths)
                for path in self.rng.sample(paths, CHANGES_PER_LOCK):
                    change = self.rng.choice([self._replace, self._extend, self._remove])
                    (change if path.exists() else self._replace)(lock, path)
            for fd, inode in held:
                with suppress(OSError), self.record("held-read", inode) as op:
                    op.result = os.read(fd, len(catalog_line(inode))).decode()

    @contextmanager
    def _under_lock(self, lock, kind, value=None):
        """Record a call that succeeds only if the lock has lasted. A write fails once its file's lock is lost."""
        with self.record(kind, value) as op:
            yield op
            os.pwrite(lock, b"held", 0)

    def _observe(self, paths):
        """Return (name, version) pairs from three methods, in a random order because each may refresh the others."""
        seen = []
        for method in self.rng.sample([by_stat, by_reading, os.listdir], 3):
            if method is os.listdir:
                names = os.listdir(paths[0].parent)
                seen += [(path.name, path.name in names) for path in paths]
                continue
            for path in paths:
                try:
                    seen.append((path.name, method(path)))
                except FileNotFoundError:
                    seen.append((path.name, False))
        return seen

    def _replace(self, lock, path):
        new = path.with_name(self.record.unique())
        with opened(new, OPEN_FLAGS["x"]) as fd:
            content = catalog_line(os.fstat(fd).st_ino)
            os.write(fd, content.encode())
        with self._under_lock(lock, "publish", (path.name, catalog_version(content))):
            new.rename(path)

    def _extend(self, lock, path):
        with opened(path, os.O_WRONLY) as fd:
            old = os.fstat(fd)
            line = catalog_line(old.st_ino)
            with self._under_lock(lock, "publish", (path.name, [old.st_ino, old.st_size + len(line)])):
                os.pwrite(fd, line.encode(), old.st_size)

    def _remove(self, lock, path):
        with self._under_lock(lock, "publish", (path.name, False)):
            path.unlink()
