"""A replicator built on a content-addressed, copy-on-write object store.

The volume is a Merkle tree of immutable objects. A chunk holds part of a file. A directory object lists entries, each
with the addresses of its chunks or of its own directory object. A change stores only new chunks and the directory
objects above them, and then publishes a new head. Each brick has these files:

    objects/GENERATION-DIGEST   an object; it gets this name only after its contents are synced
    reserved.EPOCH              an empty marker: a client may have published a head with this epoch
    head.EPOCH.ADDRESS          an empty marker: the root directory as of this epoch

Every fop locks a majority of the bricks, and uses the head with the highest epoch. The invariants are:

1. Every object that a head reaches is durable on a majority before that head is written anywhere. So every majority
   has a copy, and a replica that lacks one gets it when it is read, or at the next collection.
2. An epoch is reserved durably on a majority before its head is written, so epochs are unique and increase.
3. A head is used only once it is settled: durable on a majority, with no higher reservation in sight. Otherwise its
   root is published again under a new epoch, which supersedes every failed change.
4. A generation is a run of `collect_every` epochs. A change refers only to objects of the current tree and of its own
   generation. An unreachable object of an earlier generation is thus never needed again, and is garbage.

No name is ever reused for different contents, so a request that a brick executes late does no harm.

Limits: there are only files and directories, without owners or times. Files hold about 1 MiB at most, and a directory
cannot be renamed. An open file that is unlinked fails with ESTALE. Even a removal needs free space. All clients must
use the same `collect_every` and list the bricks in the same order, and they wait for a slow brick until it is down.
"""

import contextlib
import errno
import hashlib
import json
import logging
import os
import stat

import attrs

from examples.quorum import Inode, Tree
from volgraph.graph import (
    EVERYTHING,
    ROOT_GFID,
    ROOT_LOC,
    Acknowledged,
    Call,
    Capability,
    Changed,
    ChildDown,
    ChildUp,
    Fd,
    Flock,
    Gfid,
    Loc,
    LockCommand,
    LockType,
    State,
    Translator,
    fail,
    fan_out,
    read_in_full,
    write_in_full,
)

log = logging.getLogger(__name__)

OBJECTS = b"objects"
OBJECTS_GFID = Gfid(hashlib.sha256(b"merkle objects").digest()[:16])
EMPTY = ""  # the address of an empty directory, which needs no object
LOCK_DOMAIN = "merkle"
CHUNK_BYTES = 1 << 16
LISTING_BYTES = 1 << 16
UNLOCK_ATTEMPTS = 3
NEEDS_CONTENTS = (Tree.readv, Tree.writev, Tree.truncate)


@attrs.frozen
class Head:
    """The root directory's address as of an epoch. A new brick has epoch 0."""

    epoch: int = 0
    root: str = EMPTY

    @property
    def marker(self):
        return f"head.{self.epoch}.{self.root}"


@attrs.frozen
class Listing:
    """The names in a brick's root directory."""

    names: list[str]

    @property
    def markers(self):
        """The epoch of each head and reservation, by name."""
        return {name: int(name.split(".")[1]) for name in self.names if name.startswith(("head.", "reserved."))}

    @property
    def heads(self):
        return [Head(epoch, name.split(".")[2]) for name, epoch in self.markers.items() if name.startswith("head.")]


@attrs.frozen
class Chunks:
    """The contents of a file that have not been fetched. `Tree` needs only their length."""

    addresses: list[str]
    size: int

    def __len__(self):
        return self.size


def digest_of(data):
    return hashlib.sha256(data).hexdigest()[:40]


def digest_in(address):
    return address.partition("-")[2]


def generation_in(address):
    return int(address.partition("-")[0])


class Transaction:
    """One fop's use of the replicas. A replica that fails a required step is left out of all later steps."""

    def __init__(self, node):
        self.node = node
        self.call = Call(lk_owner=node.seams.new_gfid())
        self.replicas = [child for child in node.children if child.state is State.UP]
        self.locked = []
        self.listings = {}  # by child, as of the moment at which it was locked
        self.head = Head()
        self.reserved = 0  # the highest epoch that is known to be taken
        self.reusable = {}  # the addresses in the current tree, by digest
        self.staged = {}  # the new objects, by address
        self.directories = {}  # the directory objects that this transaction has used, by address

    async def run(self, method, args, kwargs):
        """Apply a method of `Tree` to the current tree, commit what it changes, and return its reply."""
        try:
            await self.lock_and_list()
            found = self.head = self.newest([head for child in self.replicas for head in self.listings[child].heads])
            await self.settle()
            tree = Tree(await self.load_directory(ROOT_GFID, self.head.root))
            self.node.directories = dict(self.directories)
            if method in NEEDS_CONTENTS:
                await self.load_file(tree, args[1].gfid)
            reply = method(tree, *args, **kwargs)
            root = self.stage_directory(tree, ROOT_GFID)
            if root != self.head.root:
                await self.store_staged()
                await self.publish(root)
                self.node.directories = dict(self.directories)
            if self.generation(self.head.epoch) > self.generation(found.epoch):
                with contextlib.suppress(OSError):  # the change is committed, and the next collection catches up
                    await self.collect()
            return reply
        finally:
            await self.unlock()

    # --- replicas ---

    async def lock_and_list(self):
        await self.on_replicas(self.lock)  # in a fixed order, so that two clients cannot deadlock
        await self.on_replicas(self.list_root)
        epochs = [epoch for child in self.replicas for epoch in self.listings[child].markers.values()]
        self.reserved = max(epochs, default=0)

    async def lock(self, child):
        self.locked.append(child)  # first, because a request that fails may have been granted
        await child.inodelk(self.call, LOCK_DOMAIN, ROOT_LOC, LockCommand.WAIT, Flock(LockType.WRITE))

    async def unlock(self):
        held, unlock = self.locked, Flock(LockType.UNLOCK)
        for _ in range(UNLOCK_ATTEMPTS):
            if not held:
                return
            results = await fan_out(held, Translator.inodelk, self.call, LOCK_DOMAIN, ROOT_LOC, LockCommand.SET, unlock)
            held = [each.child for each in results if each.errno not in (0, errno.EINVAL)]

    async def list_root(self, child):
        self.listings[child] = Listing(await self.list_names(child, ROOT_GFID))

    async def on_replicas(self, action, *args):
        """Run `action(child, *args)` on each remaining replica in turn. It must succeed on a majority."""
        self.require_majority()
        for child in self.node.children:
            if child in self.replicas:
                try:
                    await action(child, *args)
                except OSError as error:
                    self.drop(child, error.strerror)
        self.require_majority()

    def connection_lost(self, child, reason):
        """Give up a replica whose lock is gone, even if it is back for the next step."""
        self.drop(child, reason)

    def drop(self, child, reason):
        if child in self.replicas:
            log.info("%s: continuing without %s: %s", self.node.name, child.name, reason)
            self.replicas = [each for each in self.replicas if each is not child]

    def require_majority(self):
        if len(self.replicas) < self.node.majority:
            raise OSError(errno.ENOTCONN, f"{self.node.name} has no quorum")

    # --- heads ---

    def newest(self, heads):
        return max(heads, key=lambda head: head.epoch, default=Head())

    def generation(self, epoch):
        return epoch // self.node.collect_every

    def holders(self):
        return [child for child in self.replicas if self.head.marker in self.listings[child].names]

    async def settle(self):
        """Make sure that no later transaction can miss the head (invariant 3)."""
        if not self.reserved:
            return
        if self.head != self.node.durable_head:  # its writer may have died before the sync
            await self.on_replicas(self.sync_directory, ROOT_GFID)
        if self.reserved > self.head.epoch or len(self.holders()) < self.node.majority:
            await self.repair()
        self.node.durable_head = self.head

    async def repair(self):
        log.info("%s: epoch %d is not settled; publishing its root again", self.node.name, self.head.epoch)
        await self.publish(self.head.root)

    async def publish(self, root):
        self.reserved += 1
        await self.on_replicas(self.add_marker, f"reserved.{self.reserved}")
        head = Head(self.reserved, root)
        await self.on_replicas(self.add_marker, head.marker)
        self.head = self.node.durable_head = head

    async def add_marker(self, child, name):
        async with self.created(child, Loc(parent=ROOT_GFID, name=name.encode())):
            await self.sync_directory(child, ROOT_GFID)

    # --- the tree ---

    async def load_directory(self, gfid, address):
        """Return all inodes below a directory, without the contents of files."""
        inodes = []
        for name, child_gfid, mode, size, addresses in await self.entries(address):
            inode = Inode(Gfid.from_text(child_gfid), gfid, bytes.fromhex(name), mode)
            inodes.append(inode)
            if stat.S_ISDIR(mode):
                inodes += await self.load_directory(inode.gfid, addresses[0])
            else:
                inode.data = Chunks(addresses, size)
                self.reusable.update((digest_in(each), each) for each in addresses)
        self.reusable[digest_in(address)] = address
        return inodes

    async def entries(self, address):
        if address == EMPTY:
            return []
        if address not in self.directories:
            self.directories[address] = self.node.directories.get(address) or await self.fetch(address)
        return json.loads(self.directories[address])

    async def load_file(self, tree, gfid):
        for inode in tree.inodes:
            if inode.gfid == gfid and isinstance(inode.data, Chunks):
                inode.data = await self.assemble(inode.data.addresses)

    async def assemble(self, addresses):
        chunks = {address: await self.fetch(address) for address in dict.fromkeys(addresses)}
        return b"".join(chunks[address] for address in addresses)

    def stage_directory(self, tree, gfid):
        """Return the address of a directory, and stage the objects in and below it that are new."""
        rows = []
        for inode in sorted((each for each in tree.inodes if each.parent == gfid), key=lambda each: each.name):
            is_dir = stat.S_ISDIR(inode.mode)
            addresses = [self.stage_directory(tree, inode.gfid)] if is_dir else self.stage_file(inode.data)
            rows.append([inode.name.hex(), inode.gfid.text, inode.mode, len(inode.data), addresses])
        if not rows:
            return EMPTY
        data = json.dumps(rows).encode()
        address = self.stage(data)
        self.directories[address] = data
        return address

    def stage_file(self, data):
        if isinstance(data, Chunks):
            return data.addresses
        return [self.stage(data[offset : offset + CHUNK_BYTES]) for offset in range(0, len(data), CHUNK_BYTES)]

    def stage(self, data):
        digest = digest_of(data)
        if digest in self.reusable:
            return self.reusable[digest]
        address = f"{self.generation(self.reserved + 1)}-{digest}"
        self.staged[address] = data
        return address

    # --- objects ---

    async def store_staged(self):
        if self.staged:
            await self.on_replicas(self.store_objects)

    async def store_objects(self, child):
        await self.make_objects_directory(child)
        for address, data in self.staged.items():
            if not await self.has_object(child, address):
                await self.write_object(child, address, data)
        await self.sync_directory(child, OBJECTS_GFID)

    async def make_objects_directory(self, child):
        """Create `objects` on a new brick. The next marker makes its entry durable."""
        if OBJECTS.decode() not in self.listings[child].names:
            call = self.call.with_xdata({"gfid-req": OBJECTS_GFID})
            with contextlib.suppress(FileExistsError):
                await child.mkdir(call, Loc(parent=ROOT_GFID, name=OBJECTS), 0o700, 0)

    async def has_object(self, child, address):
        try:
            await child.lookup(self.call, object_loc(address))
        except FileNotFoundError:
            return False
        return True

    async def write_object(self, child, address, data):
        temporary = object_loc(f"tmp.{self.node.seams.new_gfid().hex()}")
        async with self.created(child, temporary) as fd:
            await write_in_full(child, self.call, fd, data, 0)
            await child.fsync(self.call, fd)
        await child.rename(self.call, temporary, object_loc(address))

    async def fetch(self, address):
        """Return an object from the first replica that has it, and copy it to those that were found to lack it."""
        lacking = []
        for child in list(self.replicas):
            try:
                iatt = (await child.lookup(self.call, object_loc(address))).iatt
                data = bytes(await read_in_full(child, self.call, Fd(iatt.gfid), iatt.size, 0))
            except OSError as error:
                if error.errno in (errno.ENOENT, errno.ESTALE):
                    lacking.append(child)
                continue
            if digest_of(data) == digest_in(address):
                await self.backfill(lacking, address, data)
                return data
            lacking.append(child)
        raise OSError(errno.EIO, f"{self.node.name}: no reachable replica has object {address}")

    async def backfill(self, children, address, data):
        for child in children:
            with contextlib.suppress(OSError):  # a majority has the object already
                await self.make_objects_directory(child)
                await self.write_object(child, address, data)

    # --- garbage collection ---

    async def collect(self):
        """Remove garbage and old markers, and complete each replica. Requires a head that was just published."""
        live = {}
        await self.mark(self.head.root, live)
        for child in list(self.replicas):
            with contextlib.suppress(OSError):
                await self.sweep(child, live)

    async def mark(self, address, live):
        """Add a directory object and all that it reaches to the keys of `live`."""
        if address != EMPTY:
            live[address] = None
        for _, _, mode, _, addresses in await self.entries(address):
            if stat.S_ISDIR(mode):
                await self.mark(addresses[0], live)
            else:
                live.update(dict.fromkeys(addresses))

    async def sweep(self, child, live):
        for name, epoch in self.listings[child].markers.items():
            if epoch < self.head.epoch:
                await child.unlink(self.call, Loc(parent=ROOT_GFID, name=name.encode()))
        await self.make_objects_directory(child)
        names = await self.list_names(child, OBJECTS_GFID)
        for name in names:
            if name not in live and self.has_expired(name):
                await child.unlink(self.call, object_loc(name))
        for address in live:
            if address not in names:
                await self.backfill([child], address, await self.fetch(address))

    def has_expired(self, name):
        return name.startswith("tmp.") or generation_in(name) < self.generation(self.head.epoch)

    # --- files on a brick ---

    @contextlib.asynccontextmanager
    async def created(self, child, loc):
        fd = Fd(self.node.seams.new_gfid(), os.O_WRONLY)
        call = self.call.with_xdata({"gfid-req": fd.gfid})
        try:
            await child.create(call, loc, fd.flags | os.O_CREAT | os.O_EXCL, 0o600, 0, fd)
            yield fd
        finally:
            child.release(fd)

    async def list_names(self, child, gfid):
        names, offset, fd = [], 0, Fd(gfid, is_dir=True)
        while True:
            page = await child.readdir(self.call, fd, LISTING_BYTES, offset)
            names += [os.fsdecode(entry.name) for entry in page.entries]
            if page.end or not page.entries:
                return names
            offset = page.entries[-1].offset

    async def sync_directory(self, child, gfid):
        await child.fsyncdir(self.call, Fd(gfid, is_dir=True))


def object_loc(name):
    return Loc(parent=OBJECTS_GFID, name=name.encode())


@attrs.define(eq=False)
class Merkle(Translator):
    """Keep a Merkle tree of files on a majority of the children."""

    type_name = "example/merkle"
    children_allowed = (3, None)
    exclusive = True
    needs = frozenset({Capability.LOCKS, Capability.ATOMIC_RENAME})
    loses = EVERYTHING - {Capability.PARTIAL_WRITES, Capability.ATOMIC_RENAME}
    transaction_class = Transaction
    collect_every = 16  # epochs

    directories: dict = attrs.field(init=False, factory=dict)  # a cache by address, which cannot go stale
    durable_head: Head = attrs.field(init=False, factory=Head)  # the last head known to be synced on a majority
    _running: list = attrs.field(init=False, factory=list)

    @property
    def majority(self):
        return len(self.children) // 2 + 1

    def notify(self, event):
        if not event.rises:
            super().notify(event)
        elif isinstance(event, ChildUp | ChildDown):
            if isinstance(event, ChildDown):
                for transaction in self._running:
                    transaction.connection_lost(event.source, event.reason)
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
        return await self.tasks.start(self.transact(method, args, kwargs))

    async def transact(self, method, args, kwargs):
        transaction = self.transaction_class(self)
        self._running.append(transaction)
        try:
            return await transaction.run(method, args, kwargs)
        finally:
            self._running.remove(transaction)

    # Every change is durable when it returns, so these have nothing to do.

    async def flush(self, call, fd):
        return Acknowledged()

    async def fsync(self, call, fd, datasync=0):
        return Changed()

    async def fsyncdir(self, call, fd, datasync=0):
        return Acknowledged()


def factory(bricks):
    return Merkle("merkle", bricks)
