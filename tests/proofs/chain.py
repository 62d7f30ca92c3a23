"""Chain replication over plain files, and seven bugs to plant in it.

A majority stores the view: the chain's members in order. A change goes from head to tail, and reads use the tail. While
a change runs, the view names only the head. A returning brick catches up with the head, and becomes the tail.
"""

import errno
import json
import os
from contextlib import suppress

import attrs

from volgraph.graph import (
    FOPS,
    ROOT_GFID,
    ROOT_LOC,
    Acknowledged,
    Call,
    Changed,
    ChildDown,
    ChildUp,
    Fd,
    Flock,
    FopKind,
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

VIEW_KEY, PROMISE_KEY = "trusted.chain.view", "trusted.chain.promise"
CHANGES = {"create", "mkdir", "unlink", "rmdir", "rename", "writev", "truncate", "ftruncate"}
READS = {"lookup", "stat", "fstat", "readv", "readdir", "readdirp", "statfs"}
REQUEST_BYTES = 128 << 10


class Transaction:
    """One fop, under a lock on the whole volume. A brick that fails in any way drops out of it."""

    def __init__(self, node):
        self.node = node
        self.call = Call(lk_owner=node.seams.new_gfid())
        self.locked, self.live, self.disconnected = [], [], set()
        self.ballot = self.views_published = 0

    async def run(self, name, call, args):
        self.node.transactions.append(self)
        try:
            await self.lock()
            chain = await self.recover()
            self.node.last_tail = chain[-1]
            if name in READS:
                return await getattr(self.on(chain[-1]), name)(call, *args)
            return await self.change(chain, name, call, args)
        finally:
            self.node.transactions.remove(self)
            unlock = Flock(LockType.UNLOCK)
            await fan_out(self.locked, Translator.inodelk, self.call, "chain", ROOT_LOC, LockCommand.SET, unlock)

    def on(self, child):
        """Return the child, unless it has lost the lock."""
        if child in self.disconnected:
            raise fail(errno.ENOTCONN, child.name)
        return child

    def require_majority(self, children):
        if len(children) <= len(self.node.children) // 2:
            raise fail(errno.ENOTCONN, "no majority")

    async def broadcast(self, fop, *args):
        connected = [child for child in self.live if child not in self.disconnected]
        succeeded = [each for each in await fan_out(connected, fop, self.call, *args) if each.ok]
        self.live = [each.child for each in succeeded if each.child not in self.disconnected]
        self.require_majority(self.live)
        return [each.reply for each in succeeded]

    async def lock(self):
        for child in self.node.children:
            with suppress(OSError):
                await self.on(child).inodelk(self.call, "chain", ROOT_LOC, LockCommand.WAIT, Flock(LockType.WRITE))
                self.locked.append(child)
        self.live = list(self.locked)

    async def store(self, key, value):
        await self.broadcast(Translator.setxattr, ROOT_LOC, {key: json.dumps(value).encode()})
        await self.broadcast(Translator.fsyncdir, Fd(ROOT_GFID, is_dir=True))

    async def publish(self, chain):
        if not self.views_published:
            await self.store(PROMISE_KEY, self.ballot)
        self.views_published += 1
        await self.store(VIEW_KEY, [self.ballot, self.views_published, [*map(self.node.children.index, chain)]])

    async def recover(self):
        """Return the latest chain, after appending every live brick that can catch up."""
        children = self.node.children
        await self.broadcast(Translator.fsyncdir, Fd(ROOT_GFID, is_dir=True))
        stored = [reply.values for reply in await self.broadcast(Translator.getxattr, ROOT_LOC, None)]
        self.ballot = 1 + max(int(each.get(PROMISE_KEY, 0)) for each in stored)
        first_view = [0, 0, list(range(len(children)))]
        views = [json.loads(each[VIEW_KEY]) if VIEW_KEY in each else first_view for each in stored]
        *_, members = max(views)
        chain = [children[index] for index in members if children[index] in self.live]
        if not chain:
            raise fail(errno.ENOTCONN, "no member of the chain is online")
        if min(views) != max(views) or len(chain) < len(self.live):
            await self.publish(chain)
            for sink in [child for child in self.live if child not in chain]:
                with suppress(OSError):
                    await self.prune(chain[0], sink, ROOT_GFID)
                    await self.copy_directory(chain[0], sink, ROOT_GFID)
                    chain.append(sink)
            self.require_majority(chain)
            await self.publish(chain)
        return chain

    async def change(self, chain, name, call, args):
        head, *others = chain
        await self.publish(updated := [head])
        reply = await self.apply(head, name, call, args)
        for child in others:
            with suppress(OSError):
                own_reply = await self.apply(child, name, call, args)
                if name != "writev" or own_reply.count == reply.count:
                    updated.append(child)
        self.require_majority(updated)
        await self.publish(updated)
        self.node.last_tail = updated[-1]
        return reply

    async def apply(self, child, name, call, args):
        """Make a change on one brick, and sync it."""
        if name == "create":
            fd = Fd(flags=args[1])
            reply = await self.on(child).create(call, *args[:-1], fd)
            fd.gfid = reply.iatt.gfid
            child.release(fd)
            await self.on(child).fsync(self.call, Fd(fd.gfid))
        else:
            reply = await getattr(self.on(child), name)(call, *args)
        if FOPS[name] is FopKind.DATA:
            await self.on(child).fsync(self.call, Fd(args[0].gfid))
        else:
            for parent in [each.parent for each in args if isinstance(each, Loc)]:
                await self.on(child).fsyncdir(self.call, Fd(parent, is_dir=True))
        return reply

    async def page(self, child, gfid, offset):
        return (await self.on(child).readdirp(self.call, Fd(gfid, is_dir=True), REQUEST_BYTES, offset)).entries

    async def entries(self, child, gfid):
        found, offset = {}, 0
        while page := await self.page(child, gfid, offset):
            found |= {entry.name: entry.iatt for entry in page if entry.name not in (b".", b"..")}
            offset = page[-1].offset
        return found

    def keeps(self, present, wanted):
        return wanted is not None and wanted.gfid == present.gfid

    async def prune(self, source, sink, gfid):
        """Remove the entries that the source lacks, or all if there is no source."""
        wanted = await self.entries(source, gfid) if source else {}
        for name, present in (await self.entries(sink, gfid)).items():
            keep = self.keeps(present, wanted.get(name))
            if present.is_dir:
                await self.prune(source if keep else None, sink, present.gfid)
            if not keep:
                remove = self.on(sink).rmdir if present.is_dir else self.on(sink).unlink
                await remove(self.call, Loc(parent=gfid, name=name))

    async def copy_directory(self, source, sink, gfid):
        present = await self.entries(sink, gfid)
        for name, iatt in (await self.entries(source, gfid)).items():
            loc, creating = Loc(parent=gfid, name=name), Call(xdata={"gfid-req": iatt.gfid})
            if iatt.is_dir:
                if name not in present:
                    await self.on(sink).mkdir(creating, loc, iatt.mode, 0)
                await self.copy_directory(source, sink, iatt.gfid)
            else:
                if name not in present:
                    await self.on(sink).mknod(creating, loc, iatt.mode, 0, 0)
                await self.copy_file(source, sink, Fd(iatt.gfid, os.O_RDWR), iatt.size)
        for child in (source, sink):
            await self.on(child).fsyncdir(self.call, Fd(gfid, is_dir=True))

    async def copy_file(self, source, sink, fd, size):
        await self.copy_data(source, source, fd, size)  # after a failed sync, another one alone would save nothing
        await self.on(source).fsync(self.call, fd)
        await self.copy_data(source, sink, fd, size)
        await self.truncate_copy(sink, fd, size)
        await self.sync_copy(sink, fd)

    async def copy_data(self, source, sink, fd, size):
        data = await read_in_full(self.on(source), self.call, fd, size, 0)
        await write_in_full(self.on(sink), self.call, fd, data, 0)

    async def truncate_copy(self, sink, fd, size):
        await self.on(sink).ftruncate(self.call, fd, size)

    async def sync_copy(self, sink, fd):
        await self.on(sink).fsync(self.call, fd)


@attrs.define(eq=False)
class Chain(Translator):
    children_allowed = (3, None)
    transaction_class: type = attrs.field(default=Transaction, kw_only=True)
    transactions: list = attrs.field(init=False, factory=list)
    last_tail: Translator | None = attrs.field(init=False, default=None)
    """Read only by `ReadsDeposedTail`."""

    def notify(self, event):
        if not isinstance(event, ChildUp | ChildDown):
            super().notify(event)
            return
        if isinstance(event, ChildDown):
            for transaction in self.transactions:
                transaction.disconnected.add(event.source)
        states = [child.state for child in self.children]
        if states.count(State.UP) > len(states) // 2:
            if self.state is not State.UP:
                self.rise(ChildUp(self))
        elif State.UNKNOWN not in states and self.state is not State.DOWN:
            self.rise(ChildDown(self, "no majority"))

    async def relay(self, fop, call, *args):
        name = fop.__name__
        if name == "open" and args[1] & os.O_TRUNC:
            await self.truncate(call, args[0], 0)
        if name in ("open", "opendir", "flush", "fsyncdir", "fsync"):  # every change is synced, and fds are anonymous
            return Changed() if name == "fsync" else Acknowledged()
        if name not in READS | CHANGES:
            raise fail(errno.EOPNOTSUPP, name)
        return await self.tasks.start(self.transaction_class(self).run(name, call, args))


class SkipsEqualSize(Transaction):
    async def copy_file(self, source, sink, fd, size):
        if (await self.on(sink).fstat(self.call, fd)).iatt.size != size:
            await super().copy_file(source, sink, fd, size)


class KeepsRemovedFiles(Transaction):
    def keeps(self, present, wanted):
        return wanted is None or super().keeps(present, wanted)


class SkipsTruncate(Transaction):
    async def truncate_copy(self, sink, fd, size):
        pass


class SkipsSync(Transaction):
    async def sync_copy(self, sink, fd):
        pass


class CopiesOneRequest(Transaction):
    async def copy_data(self, source, sink, fd, size):
        await super().copy_data(source, sink, fd, min(size, REQUEST_BYTES))


class ListsOnePage(Transaction):
    async def page(self, child, gfid, offset):
        return [] if offset else await super().page(child, gfid, offset)


class ReadsDeposedTail(Transaction):
    async def run(self, name, call, args):
        tail = self.node.last_tail
        if name in READS and tail and tail.state is State.UP:
            return await getattr(tail, name)(call, *args)
        return await super().run(name, call, args)


BUGS = (SkipsEqualSize, KeepsRemovedFiles, SkipsTruncate, SkipsSync, CopiesOneRequest, ListsOnePage, ReadsDeposedTail)
