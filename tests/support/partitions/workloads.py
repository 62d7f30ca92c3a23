"""The five workloads. Each is a step that every client repeats, and that ends at its first error."""

import time
from contextlib import AsyncExitStack, asynccontextmanager, suppress

import anyio

WIDTH = 32  # the register and the counter have a fixed size, so that one write replaces the value
MUTEX_SECONDS = 3
TAIL_BYTES = 300  # a client reads the log from this far before the end of its own last append
RELAYED_REPEATS = 512  # makes a value so large that it crosses the link to a site only once


def repeated(value, repeats):
    """Return the contents that store a register's value or a message."""
    return "\t".join([value] * repeats).encode()


def value_in(contents):
    """Undo `repeated`. Contents that mix several values stay as they are, and so match none."""
    first, *others = contents.split("\t")
    return first if all(each == first for each in others) else contents


def register_value(token):
    return f"register={token}".ljust(WIDTH)


def counter_value(count):
    return f"counter={count}".ljust(WIDTH)


def count_of(value):
    return int(value.removeprefix("counter="))


def message_of(name):
    """Return the ID of the message that a maildir file holds. The ID is also the file's content."""
    return name.partition(":")[0]


def catalog_line(inode):
    """Return the line that a file of the catalog repeats, so that its bytes show which file they belong to."""
    return f"inode={inode}".ljust(WIDTH - 1) + "\n"


def catalog_version(content):
    """Return a catalog file's [inode, size], with an inode of None if the content is damaged."""
    inode = content[:WIDTH].removeprefix("inode=").strip()
    is_intact = inode.isdigit() and not content.replace(catalog_line(inode), "")
    return [int(inode) if is_intact else None, len(content)]


# Each workload, with the kind of call that shows its progress.
WORKLOADS = {"register": "write", "counter": "increment", "log": "append", "mutex": "acquire", "maildir": "deliver"}
MOUNT_WORKLOADS = {**WORKLOADS, "catalog": "publish", "spool": "create"}
CATALOG = "/catalog"
DIRECTORIES = "/mutex", "/tmp", "/new", "/cur", "/spool", CATALOG
INITIAL_FILES = {"/register": register_value("initial"), "/counter": counter_value(0), "/log": ""}
CALLS = {
    "register": ("read", "write"),
    "counter": ("locked-read", "increment"),
    "log": ("tail", "size", "append"),
    "mutex": ("acquire", "release"),
    "maildir": ("list", "probe", "deliver", "claim", "fetch", "delete"),
    "catalog": ("inspect", "publish"),
    "spool": ("create",),
}


def workload_of(op):
    """Return the workload that made a call, or None for a command or a fault."""
    if op.kind == "open":
        return op.value.removeprefix("/")
    return next((name for name, kinds in CALLS.items() if op.kind in kinds), None)


def is_served(op):
    """Return whether a call succeeded, or lost the race for a name or a message."""
    return op.ok or (op.kind, op.outcome) in (("acquire", "EEXIST"), ("create", "EEXIST"), ("claim", "ENOENT"))


def shows_progress(op):
    return op.kind in MOUNT_WORKLOADS.values() and is_served(op)


class Workloads:
    def __init__(self, vol, record, rng, repeats=1):
        self.vol, self.record, self.rng, self.repeats = vol, record, rng, repeats
        self._files = {}

    @asynccontextmanager
    async def _kept_open(self, path, mode):
        """Yield a file that is reopened only after an error, because opening refreshes the client's cached state."""
        if path not in self._files:
            with self.record("open", path):
                self._files[path] = await self.vol.open(path, mode)
        try:
            yield self._files[path]
        except OSError:
            with suppress(OSError):  # a file that has lost its lock also fails to flush
                await self._files.pop(path).close()
            raise

    async def register(self):
        async with self._kept_open("/register", "r+") as file:
            with self.record("read") as op:
                by_path = self.rng.random() < 0.2
                size = len(repeated(register_value(""), self.repeats))
                contents = await (self.vol.read_bytes("/register") if by_path else file.pread(size, 0))
                op.result = value_in(contents.decode())
            if self.rng.random() < 0.7:
                with self.record("write", register_value(self.record.unique())) as op:
                    await file.pwrite(repeated(op.value, self.repeats), 0)

    async def counter(self):
        async with self._kept_open("/counter", "r+") as file, AsyncExitStack() as locked:
            with self.record("locked-read") as read:
                await locked.enter_async_context(file.lock())
                read.result = count_of((await file.pread(WIDTH, 0)).decode())
            with self.record("increment", read.result + 1) as op:
                await file.pwrite(counter_value(op.value).encode(), 0)

    async def log(self):
        padding = "." * self.rng.randrange(40)  # a record that overwrites one of equal length would hide it
        if self.repeats > 1 and self.rng.random() < 0.2:
            padding += "." * 8 * self.repeats
        async with self._kept_open("/log", "a+") as file:
            if (end := await file.tell()) and self.rng.random() < 0.5:
                with self.record("tail", max(0, end - TAIL_BYTES)) as op:
                    op.result = (await file.pread(1 << 20, op.value)).decode()
            with self.record("append", f"record={self.record.unique()}{padding};\n") as op:
                await file.write(op.value.encode())
        if self.rng.random() < 0.5:
            await self._read_log_size()

    async def _read_log_size(self):
        with self.record("size") as op:
            if self.rng.random() < 0.5:
                op.result = (await self.vol.stat("/log")).st_size
            else:
                entries = {entry.name: entry async for entry in self.vol.scandir("/")}
                if not entries["log"].has_attributes:
                    raise OSError(entries["log"].iatt.why, "the entry has only its type")
                op.result = entries["log"].stat().st_size

    async def _probe(self, message):
        with self.record("probe", message) as op:
            op.result = False
            with suppress(FileNotFoundError):
                op.result = bool(await self.vol.stat(f"/new/{message}"))

    async def mutex(self):
        """A mutex with an unknown holder cannot be broken safely, so all clients regularly switch to a new one."""
        path = f"/mutex/{int(time.monotonic() / MUTEX_SECONDS)}"
        with self.record("acquire", path):
            file = await self.vol.open(path, "x")
        await file.close()
        await anyio.sleep(self.rng.uniform(0, 0.1))
        with self.record("release", path):
            await self.vol.unlink(path)

    async def maildir(self):
        with self.record("list") as listing:
            listing.result = sorted(await self.vol.listdir("/new"))
        with self.record("deliver", self.record.unique()) as op:
            await self.vol.write_bytes(f"/tmp/{op.value}", repeated(op.value, self.repeats))
            await self.vol.rename(f"/tmp/{op.value}", f"/new/{op.value}")
        for message in listing.result[:2]:  # the listing is old by now, so that clients compete for its messages
            await self._probe(message)
            name = f"{message}:{self.record.unique()}"
            with self.record("claim", name):
                await self.vol.rename(f"/new/{message}", f"/cur/{name}")
            with self.record("fetch", name) as op:
                op.result = value_in((await self.vol.read_bytes(f"/cur/{name}")).decode())
            with self.record("delete", name):
                await self.vol.unlink(f"/cur/{name}")
