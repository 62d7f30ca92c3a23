"""Run overlapping clients with faults, and check that a sequential file system explains their replies.

A fault strikes in a round, after any subset of its requests:

    crash    The client dies.
    cut      The client loses one link, and its locks on that brick. It notices at its next request there.
    pause    Another client runs.
    stall    The client loses all links but one, and pauses. Its remaining requests on that link arrive late.
    power    One brick or all bricks lose their locks and any unsynced changes.
"""

import types
from collections import Counter
from itertools import combinations
from typing import NamedTuple

from .client import Absent, Client, Interrupted, Refused, Stale, Unavailable, Violation
from .disk import ROOT, Disk, Inode, Op, Tree, is_dir

MAX_ROUNDS = 5000  # more than this in one step is a livelock


def letters(replicas):
    return "".join("abcde"[replica] for replica in sorted(replicas))


def majorities(replicas):
    return [up for size in range(replicas // 2 + 1, replicas + 1) for up in combinations(range(replicas), size)]


# --- the specification ------------------------------------------------------------------------------------------------


def _same_target(later, earlier):
    """The volume orders unsynced changes only within one file or one name."""
    same_name = {edit[:2] for edit in later.edits} & {edit[:2] for edit in earlier.edits}
    return same_name or (later.written and later.written == earlier.written)


def sequential(disk, op):
    """Yield each permitted reply with the state after it. A removed file may remain usable by its gfid."""
    tree, visible = disk.tree, disk.tree.visible()
    if op.kind == "link":
        op = op._replace(at=op.to)  # the old directory is only a hint
    if gone := {op.at, op.to} - {"", *visible}:
        yield from (("ESTALE", disk), ("unavailable", disk))
    if any(is_dir(gfid) or gfid not in tree for gfid in gone):
        return
    if op.kind == "make" and op.value in tree:
        yield "unavailable", disk
    if op.kind == "sweep":
        yield from ((False, disk), (True, disk))
    elif op.kind in ("read", "heal", "audit"):
        yield tree[op.at].contents if op.at else visible, disk
    elif op.kind == "link" and op.value not in visible:
        yield from (("ENOENT", disk), (tree.refusal(op) or "ENOENT", disk))
    elif op.is_move and tree[op.at].child(op.name) in tree.path(op.to):
        yield "EINVAL", disk
    elif op.name + op.new_name and (refusal := tree.refusal(op)):
        yield refusal, disk
    elif op.kind != "make" or op.value not in visible:
        yield "ok", _after(disk.copy(), op)


def _after(disk, op):
    """Apply an operation. A move is durable, and so is the path to its destination."""
    if op.kind == "make":
        disk.flush(lambda change: op.value in change.objects, _same_target)
        for tree in filter(None, (disk.tree, disk.durable)):
            tree[op.value] = Inode(data="" if is_dir(op.value) else "new")
    if op.kind == "write":
        disk.change(written=op.at, value=op.value)
    elif op.kind != "fsync":
        disk.change(*disk.tree.edits(op))
    if op.kind == "fsync" or op.is_move:
        path = disk.tree.path(op.to) if op.to else []
        disk.flush(lambda change: change.modified & {op.at, op.to}, _same_target)
        disk.flush(lambda change: not change.removed and change.named.intersection(path), _same_target)
    return disk


def _identity(disk):
    return frozenset((gfid, inode[:2]) for gfid, inode in disk.tree.items()), disk.journal


class Linearizations:
    """The possible states of the specification, each with the replies of the open calls that it has performed."""

    def __init__(self, disks):
        self.states, self.calls = [(disk, {}) for disk in disks], {}

    def _keep(self, states):
        self.states = list({(_identity(disk), str(replies)): (disk, replies) for disk, replies in states}.values())

    def _advance(self):
        for disk, replies in self.states:  # the list grows
            for client, op in self.calls.items():
                if client not in replies:
                    self.states += [(after, replies | {client: reply}) for reply, after in sequential(disk, op)]

    def returned(self, client, reply, may_fail):
        self._advance()
        del self.calls[client]
        expected = [replies.pop(client, None) for _, replies in self.states]
        self._keep(state for state, each in zip(self.states, expected, strict=True) if may_fail or each == reply)
        if not self.states:
            raise Violation("expected " + " or ".join(sorted({str(each) for each in expected if each is not None})))

    def lose_power(self):
        """Any unsynced changes may be lost. The others may be lost next time."""
        self._advance()
        self._keep(
            (Disk(disk.revert(kept), disk.durable, kept), dict(replies))
            for disk, replies in self.states
            for kept, _ in disk.survivors(_same_target)
        )


# --- the bricks, the network and the scheduler ------------------------------------------------------------------------


class World(NamedTuple):
    """The state between steps, when no client runs."""

    bricks: list[Disk]
    possible: list[Disk]
    synced_paths: frozenset[str]
    """A cache in each client. Here all share it if power can be lost, and otherwise each step starts without it."""
    history: tuple[str, ...] = ()

    @classmethod
    def start(cls, entries, replicas, is_volatile):
        """Build a healthy volume. The entry `Axf` puts the object `f` into the directory `A` under the name `x`."""
        tree = Tree({ROOT: Inode()})
        for at, name, gfid in entries.split():
            tree.setdefault(gfid, Inode(data="" if is_dir(gfid) else "old"))
            tree.bind(at, name, gfid)
        disk = Disk(tree, tree if is_volatile else None)
        return cls([disk] * replicas, [disk], frozenset(tree))

    def key(self, is_symmetric):
        bricks = tuple(brick.key() for brick in self.bricks)
        possible = frozenset(map(_identity, self.possible))
        return frozenset(Counter(bricks).items()) if is_symmetric else bricks, possible, self.synced_paths


class Call(NamedTuple):
    op: Op
    up: tuple[int, ...]
    faults: tuple[str, ...] = ()


@types.coroutine
def _switch():
    yield


class Run:
    """One step, in which some clients start and all finish. `choices` makes every decision."""

    def __init__(self, world, choices, without):
        self.bricks, self.history = [brick.copy() for brick in world.bricks], list(world.history)
        self.choices, self.pick, self.has = choices, choices.pick, without.__ne__
        self.is_volatile = bool(self.bricks[0].durable)
        self.synced_paths = set(world.synced_paths if self.is_volatile else ())
        self.specification = Linearizations(world.possible)
        self.calls, self.links, self.locks, self.waiting = {}, {}, {}, {}
        self.replied = {}
        """The tree of a brick when it last replied to a client."""
        self.is_disturbed, self.rounds = False, 0

    def note(self, client, text):
        call = self.calls[client]
        self.history.append(f"{call.op} @{letters(call.up)}: {text}")

    def is_blocked(self, client):
        gfid = self.waiting.get(client)
        return any((replica, gfid) in self.locks for replica in self.links[client])

    async def lock(self, client, gfid):
        self.waiting[client] = gfid
        if not client.holds and "pause" in self.calls[client].faults and self.choices.fault(["pause"]):
            self.is_disturbed = True
            self.note(client, "pause before locking")
            await _switch()
        while self.is_blocked(client):
            await _switch()
        del self.waiting[client]
        self.locks.update({(replica, gfid): client for replica in self.links[client]})

    def unlock(self, client):
        self.locks = {key: owner for key, owner in self.locks.items() if owner is not client}

    def disconnect(self, client, replicas):
        self.links[client] = self.links[client].difference(replicas)
        self.locks = {key: owner for key, owner in self.locks.items() if key[0] in self.links[owner]}

    def lose_power(self, replicas=()):
        everyone = range(len(self.bricks))
        self.specification.lose_power()
        for replica in replicas or self.pick([everyone, *([each] for each in everyone)]):
            disk = self.bricks[replica]
            kept, lost = self.pick(disk.survivors())
            disk.tree = tree = disk.revert(kept)
            for gfid in tree:
                tree.edit(gfid, dirty=False, unverified=True)
            disk.durable, disk.journal = Tree(tree), ()
            undone = [change.edits or change.written + change.created + change.destroyed for change in lost]
            self.history.append(f"{letters([replica])}: loses power, and the changes {undone}")
            for client in self.links:
                self.disconnect(client, [replica])

    async def deliver(self, client, what, requests, perform, atomic):
        """Perform one round, and return the replies that arrive. An `atomic` round has faults only before it."""
        replies, faults = {}, self.calls[client].faults

        def execute(batch):
            for replica, gfid in batch:
                if replica in self.links[client]:
                    try:
                        replies[replica, gfid] = perform(self.bricks[replica], gfid)
                    except Refused:
                        self.note(client, f"{letters([replica])} refuses {what} {gfid}")
                    self.replied[client, replica] = dict(self.bricks[replica].tree)

        self.rounds += 1
        if self.rounds > MAX_ROUNDS:
            raise Violation("no progress")
        while requests and faults and self.links[client] and (fault := self.choices.fault(faults)):
            self.is_disturbed = True
            link = [self.pick(sorted(self.links[client]))] if fault in ("cut", "stall") else []
            racing = [] if atomic else [each for each in requests if fault != "cut" or each[0] in link]
            execute(early := [each for each in racing if self.pick((False, True))])
            done = [f"{gfid}@{letters([replica])}" for replica, gfid in early]
            self.note(client, f"{fault} {letters(link)} in {what} {requests[0][1]}, after {done}")
            requests = [each for each in requests if each not in early]
            if fault == "crash":
                raise Interrupted
            if fault == "power":
                self.lose_power()
            elif fault == "cut":
                self.disconnect(client, link)
                replies = {key: reply for key, reply in replies.items() if key[0] not in link}
            else:
                self.disconnect(client, self.links[client].difference(link) if link else ())
                await _switch()
        execute(requests)
        return replies

    async def _serve(self, client):
        op = self.specification.calls[client] = self.calls[client].op
        try:
            reply, may_fail = await client.perform(op), False
        except Interrupted:
            reply, may_fail = "interrupted", self.is_disturbed
        except Unavailable:
            reply, may_fail = "unavailable", len(client.up) < len(self.bricks) or op.kind == "make"
        except Stale as error:
            reply, may_fail = "ESTALE", isinstance(error, Absent) and op.kind != "audit"
        self.unlock(client)
        self.note(client, reply)
        self.specification.returned(client, reply, may_fail)

    def step(self, calls):
        """Start the calls in order. A call starts when the one before it pauses, waits or returns."""
        if calls[0].op.kind == "power":
            self.lose_power(calls[0].up)
            calls = []
        self.calls = {Client(self, call.up): call for call in calls}
        self.links = {client: set(client.up) for client in self.calls}
        unstarted, tasks, client = list(self.calls), {}, None
        while unstarted or tasks:
            ready = unstarted[:1] + [each for each in tasks if not self.is_blocked(each)]
            client = self.pick([each for each in ready if each is not client] or ready)
            if client in unstarted:
                tasks[client] = self._serve(unstarted.pop(0))
            try:
                tasks[client].send(None)
            except StopIteration:
                del tasks[client]
            except Violation as violation:
                raise Violation("\n".join([*self.history, str(violation)])) from None
        for tree in [tree for brick in self.bricks for tree in (brick.tree, brick.durable) if tree]:
            tree.update({gfid: inode._replace(serial=0) for gfid, inode in tree.items() if inode.serial})
        synced_paths = frozenset(self.synced_paths if self.is_volatile else ())
        return World(self.bricks, [disk for disk, _ in self.specification.states], synced_paths, tuple(self.history))
