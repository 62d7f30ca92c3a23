"""A quorum replicator: several clients share a small tree of files on three or more bricks.

    with volgraph.open_sync(Quorum("quorum", [Memory("a"), Memory("b"), Memory("c")])) as vol: ...

Each brick stores a snapshot of the whole tree, with a version number. Every fop locks a majority of the bricks and uses
the newest of their snapshots. A change returns once a majority has stored it durably. Any two majorities share a brick,
so every later fop sees that change. A change that fails takes effect completely or not at all, possibly later.

This is a teaching example, for docs/guide/replicator.md. Its limits:

- Every fop transfers the whole tree. A change that would grow it beyond 1 MiB fails with ENOSPC.
- It has only files and directories. Links, xattrs, locks, chmod and renaming a directory fail with EOPNOTSUPP.
- It keeps no owners or times, and checks no permissions. An open file that is unlinked fails with ESTALE.
- All clients must list the same bricks in the same order. They wait for a slow brick until it is reported as down.
- A brick must keep what it has synced. A blank or restored disk is not detected, and can cause the loss of changes.
"""

import errno
import json
import logging
import os
import stat
import zlib

import attrs

from volgraph.graph import (
    EVERYTHING,
    ROOT_GFID,
    ROOT_LOC,
    Acknowledged,
    Attributes,
    Call,
    Capability,
    Changed,
    ChildDown,
    ChildUp,
    Data,
    Entries,
    Entry,
    Fd,
    Flock,
    Gfid,
    Iatt,
    Loc,
    LockCommand,
    LockType,
    LookedUp,
    Made,
    Removed,
    Renamed,
    Stat,
    State,
    Translator,
    Written,
    fail,
    fan_out,
    read_in_full,
)

log = logging.getLogger(__name__)

SNAPSHOT = Loc(parent=ROOT_GFID, name=b"snapshot")
TEMPORARY = Loc(parent=ROOT_GFID, name=b"snapshot.new")
RESERVED = "trusted.quorum.reserved"  # on each brick's root: the highest version that a client has reserved there
LOCK_DOMAIN = "quorum"
FORMAT = b"quorum-1"
MAX_BYTES = 1 << 20
BLOCK = 1 << 16


# --- replication ---


@attrs.frozen
class Snapshot:
    """The encoded tree on one brick, and the attributes of its file. A new brick has version 0."""

    version: int = 0
    data: bytes = b""
    iatt: Iatt | None = None


class Transaction:
    """One fop's use of the replicas. A replica that fails a step is left out of all later steps."""

    def __init__(self, node):
        self.node = node
        self.call = Call(lk_owner=node.seams.new_gfid())  # the locks of one owner would not exclude each other
        self.read_quorum = self.write_quorum = node.majority
        self.replicas = [child for child in node.children if child.state is State.UP]
        self.locked = []
        self.failures = []

    async def run(self, operation):
        """Call `operation` with the current `Tree`, store what it changes, and return its reply."""
        try:
            snapshots = await self.lock_and_load()
            current = self.newest(snapshots)
            if any(each.version != current.version for each in snapshots):
                await self.repair(current)
            tree = Tree.decode(current.data)
            before = tree.encode()
            reply = operation(tree)
            if (after := tree.encode()) != before:
                await self.commit(after)
            return reply
        finally:
            unlock = Flock(LockType.UNLOCK)
            await fan_out(self.locked, Translator.inodelk, self.call, LOCK_DOMAIN, ROOT_LOC, LockCommand.SET, unlock)

    async def lock_and_load(self):
        snapshots = []
        for child in list(self.replicas):  # in a fixed order, so that two clients cannot deadlock
            try:
                await self.lock(child)
                snapshots.append(await self.load(child))
            except OSError as error:
                self.drop(child, error.strerror)
        self.require(self.read_quorum)
        return snapshots

    async def lock(self, child):
        await child.inodelk(self.call, LOCK_DOMAIN, ROOT_LOC, LockCommand.WAIT, Flock(LockType.WRITE))
        self.locked.append(child)

    async def load(self, child):
        await child.fsyncdir(self.call, Fd(ROOT_GFID, is_dir=True))  # the last writer may have died before its sync
        try:
            iatt = (await child.lookup(self.call, SNAPSHOT)).iatt
        except FileNotFoundError:  # after any other error, this replica may have the newest snapshot
            return Snapshot()
        stored = bytes(await read_in_full(child, self.call, Fd(iatt.gfid), iatt.size, 0))
        header, _, body = stored.partition(b"\n")
        if header != header_of(body):
            raise fail(errno.EBADMSG, child.name)
        version, _, data = body.partition(b"\n")
        return Snapshot(int(version), data, iatt)

    def newest(self, snapshots):
        return max(snapshots, key=lambda each: each.version)

    async def repair(self, current):
        """Store a snapshot again before it is used. If only a minority had it, the next reader could miss it."""
        log.info("%s: the replicas differ; repairing them from version %d", self.node.name, current.version)
        await self.commit(current.data)

    async def commit(self, data):
        """Replace the snapshots atomically and durably."""
        body = b"%d\n%b" % (await self.reserve_version(), data)
        fd = Fd(self.node.seams.new_gfid(), os.O_WRONLY)
        creating = self.call.with_xdata({"gfid-req": fd.gfid})
        await fan_out(self.replicas, Translator.unlink, self.call, TEMPORARY)  # if one remains, O_EXCL fails
        try:
            await self.step(Translator.create, creating, TEMPORARY, fd.flags | os.O_CREAT | os.O_EXCL, 0o600, 0, fd)
            await self.write(fd, header_of(body) + b"\n" + body)
            await self.step(Translator.fsync, self.call, fd)
        finally:
            self.node.release(fd)
        await self.step(Translator.rename, self.call, TEMPORARY, SNAPSHOT)
        await self.step(Translator.fsyncdir, self.call, Fd(ROOT_GFID, is_dir=True))

    async def reserve_version(self):
        """Return a version above all earlier ones, even that of a failed change on a replica that is offline now."""
        outcomes = await self.step(Translator.getxattr, self.call, ROOT_LOC, None)
        version = 1 + max(int(each.reply.values.get(RESERVED, b"0")) for each in outcomes)
        await self.step(Translator.setxattr, self.call, ROOT_LOC, {RESERVED: b"%d" % version})
        await self.step(Translator.fsyncdir, self.call, Fd(ROOT_GFID, is_dir=True))
        return version

    async def write(self, fd, data):
        for offset in range(0, len(data), BLOCK):
            block = data[offset : offset + BLOCK]
            for outcome in await self.step(Translator.writev, self.call, fd, block, offset):
                if outcome.reply.count < len(block):
                    self.drop(outcome.child, "short write")

    async def step(self, fop, *args):
        """Send a fop to the remaining replicas. Return the successful outcomes, which must form a quorum."""
        outcomes = await fan_out(self.replicas, fop, *args)
        for outcome in outcomes:
            if not outcome.ok:
                self.drop(outcome.child, outcome.error.strerror)
        self.require(self.write_quorum)
        return [outcome for outcome in outcomes if outcome.ok]

    def drop(self, child, reason):
        if child in self.replicas:
            log.info("%s: continuing without %s: %s", self.node.name, child.name, reason)
            self.replicas = [each for each in self.replicas if each is not child]
            self.failures.append(f"{child.name}: {reason}")

    def require(self, quorum):
        if len(self.replicas) < quorum:
            raise OSError(errno.ENOTCONN, "; ".join([f"{self.node.name} has no quorum", *self.failures]))


def header_of(body):
    return b"%b %08x" % (FORMAT, zlib.crc32(body))


@attrs.define(eq=False)
class Quorum(Translator):
    """Keep a small tree of files on a majority of the children."""

    type_name = "example/quorum"
    children_allowed = (3, None)
    exclusive = True
    needs = frozenset({Capability.LOCKS, Capability.XATTRS, Capability.ATOMIC_RENAME})
    loses = EVERYTHING - {Capability.PARTIAL_WRITES, Capability.ATOMIC_RENAME}
    transaction_class = Transaction

    _running: list = attrs.field(init=False, factory=list)

    @property
    def majority(self):
        return len(self.children) // 2 + 1

    def notify(self, event):
        if not event.rises:
            super().notify(event)
        elif isinstance(event, ChildUp | ChildDown):  # other events concern the bricks' files, not the tree's
            if isinstance(event, ChildDown):
                for transaction in self._running:  # the lock is lost, even if the child is back for the next step
                    transaction.drop(event.source, event.reason)
            states = [child.state for child in self.children]
            if states.count(State.UP) >= self.majority:
                if self.state is not State.UP:
                    self.rise(ChildUp(self))
            elif self.state is not State.DOWN and State.UNKNOWN not in states:
                self.rise(ChildDown(self, "no quorum"))

    async def relay(self, fop, *args, **kwargs):
        method = getattr(Tree, fop.__name__, None)
        if method is None:
            raise fail(errno.EOPNOTSUPP, f"{self.name}: {fop.__name__}")
        if method in (Tree.lookup, Tree.opendir) and ROOT_LOC in args and self.state is State.UP:
            return method(Tree([]), *args, **kwargs)  # the root's attributes never change
        # In its own task, the transaction finishes and unlocks even if the caller is cancelled.
        return await self.tasks.start(self.transact(lambda tree: method(tree, *args, **kwargs)))

    async def transact(self, operation):
        transaction = self.transaction_class(self)
        self._running.append(transaction)
        try:
            return await transaction.run(operation)
        finally:
            self._running.remove(transaction)

    # Every change is durable when it returns, so these have nothing to do.

    async def flush(self, call, fd):
        return Acknowledged()

    async def fsync(self, call, fd, datasync=0):
        return Changed()

    async def fsyncdir(self, call, fd, datasync=0):
        return Acknowledged()


# --- the file system, which knows nothing about replicas ---


@attrs.define
class Inode:
    gfid: Gfid
    parent: Gfid
    name: bytes
    mode: int
    data: bytes = b""

    @property
    def iatt(self):
        return Iatt(self.gfid, Stat(st_mode=self.mode, st_size=len(self.data)))


ROOT = Inode(ROOT_GFID, ROOT_GFID, b"", stat.S_IFDIR | 0o755)


@attrs.define
class Tree:
    """Files and directories in memory, with a synchronous method for each supported fop."""

    inodes: list[Inode]

    def encode(self):
        """Return one line of JSON that lists the inodes, followed by their contents."""
        rows = [[each.gfid.text, each.parent.text, each.name.hex(), each.mode, len(each.data)] for each in self.inodes]
        data = json.dumps(rows).encode() + b"\n" + b"".join(each.data for each in self.inodes)
        check_size(len(data))
        return data

    @classmethod
    def decode(cls, data):
        rows, _, rest = data.partition(b"\n")
        inodes = []
        for gfid, parent, name, mode, size in json.loads(rows or b"[]"):
            inodes.append(Inode(Gfid.from_text(gfid), Gfid.from_text(parent), bytes.fromhex(name), mode, rest[:size]))
            rest = rest[size:]
        return cls(inodes)

    def lookup(self, call, loc):
        return LookedUp((self._entry(loc) if loc.named else self._inode(loc.gfid, errno.ENOENT)).iatt)

    def stat(self, call, loc):
        return Attributes(self._inode(loc.gfid).iatt)

    def mkdir(self, call, loc, mode, umask):
        return self._add(call, loc, stat.S_IFDIR | mode & ~umask)

    def create(self, call, loc, flags, mode, umask, fd):
        existing = self._entries(loc.parent).get(loc.name)
        if existing is None or flags & os.O_EXCL:
            return self._add(call, loc, stat.S_IFREG | mode & ~umask)
        self.open(call, Loc(existing.gfid), flags, fd)
        return Made(existing.iatt)

    def unlink(self, call, loc, xflags=0):
        self.inodes.remove(self._file(self._entry(loc).gfid))
        return Removed()

    def rmdir(self, call, loc, xflags=0):
        directory = self._entry(loc)
        if self._entries(directory.gfid):
            raise fail(errno.ENOTEMPTY, loc.name)
        self.inodes.remove(directory)
        return Removed()

    def rename(self, call, old, new):
        moved = self._entry(old)
        if moved.iatt.is_dir:
            raise fail(errno.EOPNOTSUPP, old.name)
        if self._entries(new.parent).get(new.name, moved) is not moved:
            self.unlink(call, new)
        moved.parent, moved.name = new.parent, new.name
        return Renamed(moved.iatt)

    def opendir(self, call, loc, fd):
        self._entries(loc.gfid)
        return Acknowledged()

    def readdir(self, call, fd, size, offset):
        inodes = enumerate(self._entries(fd.gfid).values(), 1)
        entries = [Entry(each.name, number, gfid=each.gfid, iatt=each.iatt) for number, each in inodes]
        return Entries(entries[offset:], end=True)

    def open(self, call, loc, flags, fd):
        file = self._file(loc.gfid)
        if flags & os.O_TRUNC and flags & (os.O_WRONLY | os.O_RDWR):
            file.data = b""
        return Acknowledged()

    def readv(self, call, fd, size, offset, flags=0):
        file = self._file(fd.gfid)
        return Data(file.data[offset : offset + size], file.iatt, end=offset + size >= len(file.data))

    def writev(self, call, fd, data, offset, flags=0):
        file = self._file(fd.gfid)
        before = file.iatt
        start = len(file.data) if (flags | fd.flags) & os.O_APPEND else offset
        if data:
            file.data = resized(file.data, start) + data + file.data[start + len(data) :]
        return Written(len(data), before, file.iatt)

    def truncate(self, call, loc, size):
        file = self._file(loc.gfid)
        before, file.data = file.iatt, resized(file.data, size)
        return Changed(before, file.iatt)

    fstat, ftruncate, readdirp = stat, truncate, readdir  # an fd has a gfid too

    def _inode(self, gfid, missing=errno.ESTALE):
        for each in (ROOT, *self.inodes):
            if each.gfid == gfid:
                return each
        raise fail(missing, gfid)

    def _file(self, gfid):
        if (inode := self._inode(gfid)).iatt.is_dir:
            raise fail(errno.EISDIR, gfid)
        return inode

    def _entries(self, gfid):
        if not self._inode(gfid).iatt.is_dir:
            raise fail(errno.ENOTDIR, gfid)
        return {each.name: each for each in self.inodes if each.parent == gfid}

    def _entry(self, loc):
        if (inode := self._entries(loc.parent).get(loc.name)) is None:
            raise fail(errno.ENOENT, loc.name)
        return inode

    def _add(self, call, loc, mode):
        if loc.name in self._entries(loc.parent):
            raise fail(errno.EEXIST, loc.name)
        self.inodes.append(Inode(Gfid(call.asked("gfid-req")), loc.parent, loc.name, mode))
        return Made(self.inodes[-1].iatt)


def check_size(size):
    if not 0 <= size <= MAX_BYTES:
        raise fail(errno.EINVAL if size < 0 else errno.ENOSPC)


def resized(data, size):
    check_size(size)
    return data[:size].ljust(size, b"\0")
