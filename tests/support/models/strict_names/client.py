"""The protocol, as one client runs it for one operation. `self.has(clause)` marks what a search can switch off."""

from contextlib import suppress
from itertools import pairwise

from volgraph.translators.cluster.afr.strict import rules
from volgraph.translators.cluster.afr.strict.rules import PLACEHOLDER, Action, Intent, Record

from .disk import ROOT, Inode, is_dir


class Interrupted(Exception):
    """The client died or lost its majority. A retry is the same as the next client."""


class Unavailable(Exception):
    """All reachable copies of the highest term are partial."""


class Stale(Exception):
    """The object has been removed."""


class Absent(Stale):
    """A majority has no copy. If the creation failed or was not synced, a recovery may still complete it."""


class Violation(Exception):
    """The volume did not behave like a sequential file system."""


class Restart(Exception):
    """The operation needs further locks, which are the arguments."""


class Refused(Exception):
    """A brick failed a request."""


class Hold:
    """What a client knows about an object that it has locked."""

    def __init__(self):
        self.copies = {}
        self.live = set()
        """The replicas that are known to be current."""
        self.touched = set()
        """The replicas whose dirty flag only a post-op may clear."""
        self.visited = False
        """Only set without the clause `revisit`."""


class Client:
    def __init__(self, run, up):
        self.run, self.has, self.replicas = run, run.has, len(run.bricks)
        self.up = set(up)
        """The replicas on which no request has failed."""
        self.holds = {}

    # --- rounds and locks ---------------------------------------------------------------------------------------------

    def is_majority(self, replicas):
        return rules.is_majority(len(replicas), self.replicas)

    async def send(self, what, to, gfids, request, atomic=False):
        """Send a request for each replica and object. Return the replies of the replicas that failed none."""
        requests = [(replica, gfid) for replica in sorted(self.up.intersection(to)) for gfid in gfids]
        replies = await self.run.deliver(self, what, requests, request, atomic)
        for replica in {replica for replica, _ in requests - replies.keys()}:
            self.up.remove(replica)
            for hold in self.holds.values():
                hold.copies.pop(replica, None)
                hold.live.discard(replica)
        if not self.is_majority(self.up):
            raise Interrupted
        return {key: reply for key, reply in replies.items() if key[0] in self.up}

    async def ask(self, what, question, to=None):
        replies = await self.send(what, to or self.up, [""], lambda disk, _: question(disk), atomic=True)
        return {replica: reply for (replica, _), reply in replies.items()}

    async def modify(self, what, to, gfids, change):
        """Change locked objects, and refresh the client's view of all that it holds."""

        def request(disk, gfid):
            if gfid not in disk.tree and what != "create":
                raise Refused
            change(disk, gfid)

        for gfid in gfids:
            self.holds[gfid].touched.update(to)
        await self.send(what, to, gfids, request)
        for gfid, hold in self.holds.items():
            for replica in self.up.intersection(to):
                if inode := self.run.replied[self, replica].get(gfid):
                    hold.copies[replica] = inode._replace(dirty=hold.copies.get(replica, inode).dirty)

    async def lock(self, gfid):
        def pre_op(disk):
            if inode := disk.tree.get(gfid):
                disk.tree.edit(gfid, dirty=True)
            return inode

        await self.run.lock(self, gfid)
        replies = await self.ask(f"pre-op {gfid}", pre_op)
        self.holds[gfid] = hold = Hold()
        hold.copies = {replica: inode for replica, inode in replies.items() if inode}
        hold.live = set(rules.current(hold.copies))

    async def release(self):
        """Clear the dirty flags of settled copies, withdraw the other pre-ops, and unlock."""
        for gfid, hold in self.holds.items():
            clean = {replica for replica, copy in hold.copies.items() if not copy.dirty} - hold.touched
            if self.is_majority(hold.live) and not self.lacks_holder(gfid) and not self.inode(gfid).record.intent:
                clean |= hold.live
            await self.send("post-op", clean, [gfid], _clear_dirty, atomic=not hold.touched)
        self.holds = {}
        self.run.unlock(self)

    async def locked(self, gfids, body, *args):
        """Run `body` with locks that are taken in gfid order. Restart it whenever it needs more."""
        gfids = set(gfids)
        while True:
            for gfid in sorted(gfids):
                await self.lock(gfid)
            try:
                result = await body(*args)
            except Restart as more:
                gfids.update(more.args)
                await self.release()
            except (Stale, Unavailable):
                await self.release()
                raise
            else:
                await self.release()
                return result

    def need(self, *gfids):
        if not self.holds.keys() >= set(gfids):
            raise Restart(*gfids)

    def keep_dirty(self, gfid, replicas):
        self.holds[gfid].touched.update(replicas)
        self.holds[gfid].live.difference_update(replicas)

    def live(self, *gfids):
        return self.up.intersection(*(self.holds[gfid].live for gfid in gfids))

    def inode(self, gfid):
        if not self.is_majority(live := self.live(gfid)):
            raise Interrupted
        return self.holds[gfid].copies[min(live)]

    # --- terms --------------------------------------------------------------------------------------------------------

    async def store(self, action, to, gfid, stamp):
        def request(disk, gfid):
            disk.sync(gfid)
            disk.store(gfid, rules.record_after(action, disk.tree[gfid].record, stamp))
            if action is Action.STAMP:
                disk.tree.edit(gfid, unverified=False)

        await self.modify(action.name.lower(), to, [gfid], request)
        if not rules.has_quorum(self.holds[gfid].copies, self.replicas):
            raise Interrupted

    def lacks_holder(self, gfid):
        return rules.lacks_holder(self.inode(gfid).record, len(self.live(gfid)), self.replicas)

    async def begin_term(self, gfid, at_least=0):
        term = max(at_least, rules.next_term(self.holds[gfid].copies))
        stamp = Record(term, term, len(self.live(gfid)), intent=self.inode(gfid).record.intent)
        for action in (Action.RESERVE, Action.STAMP):
            await self.store(action, self.live(gfid), gfid, stamp)
            if not self.is_majority(self.live(gfid)):
                raise Interrupted
        return term

    async def commit(self, *gfids):
        """Begin new terms until the same replicas are the holders of all these objects."""
        while True:
            for gfid in gfids if self.has("same-majority") else ():
                self.holds[gfid].live = self.live(*gfids)
            if not (lacking := [gfid for gfid in gfids if self.lacks_holder(gfid)]):
                return
            await self.begin_term(lacking[0])

    async def sync(self, *gfids):
        if self.run.is_volatile:
            await self.send("sync", self.live(*gfids), gfids, _sync)
        await self.commit(*gfids)

    # --- recovery -----------------------------------------------------------------------------------------------------

    def is_settled(self, gfid):
        return self.is_majority(self.holds[gfid].live)

    async def settle(self, gfid, everywhere=False, below=()):
        """Make a majority current, or all reachable replicas. `below` are the directories that wait for a path."""
        hold = self.holds[gfid]
        if self.is_settled(gfid) and not (everywhere and hold.live != self.up):
            return self.inode(gfid)
        if not hold.copies or (not is_dir(gfid) and self.is_majority(self.up - hold.copies.keys())):
            raise Absent
        if not is_dir(gfid) and not rules.has_quorum(hold.copies, self.replicas):
            raise Stale
        if is_dir(gfid) and gfid != ROOT and self.has("path"):
            if not self.is_settled(gfid):
                await self.find_parent(gfid, below)
            if self.has("recovery-syncs-path"):
                await self.sync_path(gfid, below)
        await self.recover(gfid, everywhere)
        return self.inode(gfid)

    async def find_parent(self, gfid, below=()):
        """Settle the parents that the replicas report, until one of them names the directory."""
        tried = {gfid, *below}
        while True:
            found = await self.ask("locate", lambda disk: disk.tree.get(gfid))
            self.need(*(parents := {copy.parent for copy in found.values() if copy}))
            for replica, copy in found.items():
                if copy and copy.links and self.is_settled(copy.parent) and replica in self.live(copy.parent):
                    return copy.parent
            untried = [each for each in parents - tried if not self.is_settled(each) and not self.holds[each].visited]
            if not untried:
                raise Stale
            self.holds[parent := min(untried)].visited = not self.has("revisit")
            try:
                await self.settle(parent, below=(*below, gfid))
            except Stale:
                tried.add(parent)

    async def path(self, gfid, known=(), below=()):
        """Return a directory and its settled ancestors, up to the root or one of the `known` directories."""
        path = [gfid]
        while path[-1] != ROOT and path[-1] not in known:
            if (parent := await self.find_parent(path[-1], (*below, *path))) in path:
                raise Stale
            path.append(parent)
        return path

    async def sync_path(self, gfid, below=()):
        path = await self.path(gfid, self.run.synced_paths, below)
        for parent in path[1:]:
            await self.sync(parent)
        self.run.synced_paths.update(path)

    async def recover(self, gfid, everywhere):
        if intent := rules.shared_intent(self.holds[gfid].copies):
            self.need(*(both := intent.directories))
            for each in both:
                await self.add_placeholders(each)
            is_open = all(rules.shared_intent(self.holds[each].copies) == intent for each in both)
            if is_open or not self.has("open-intent"):
                self.run.note(self, "resolves an intent")
                for each in both:
                    await self.equalize(each, intent)
                return await self.store_intent(both, None)
        return await self.equalize(gfid, None, everywhere)

    def choose_source(self, gfid):
        copies = self.holds[gfid].copies
        if not (versions := {copies[replica].contents: replica for replica in sorted(rules.sources(copies))}):
            raise Unavailable
        return self.run.pick(list(versions.values()))

    async def equalize(self, gfid, intent, everywhere=True):
        """Begin a term with equal copies. Unless `everywhere`, stale ones are left out if a majority remains."""
        hold = self.holds[gfid]
        if everywhere or not self.is_majority(members := rules.sources(hold.copies)):
            await self.add_placeholders(gfid)
            members = frozenset(hold.copies)
        if hold.live == members:
            return
        good = hold.copies[source := min(hold.live) if hold.live else self.choose_source(gfid)]
        self.run.note(self, f"recovers {gfid} from {'abcde'[source]}")
        if intent and gfid == intent.old_parent:
            await self.overwrite(source, gfid, good := self.corrected(good, intent))
        copies = {replica: hold.copies[replica] for replica in members & self.up}
        sinks = {replica for replica, copy in copies.items() if copy.record.partial or copy.contents != good.contents}
        term, hold.live = rules.next_term(hold.copies), set()
        stamp = Record(term, term, len(copies), intent=intent if self.has("keep-intent") else None)
        for action, replicas in rules.plan_term(copies, sinks):
            if source not in self.up or not self.is_majority(members & self.up):
                raise Interrupted
            if action is Action.OVERWRITE:
                await self.overwrite(*replicas, gfid, good)
            else:
                await self.store(action, replicas, gfid, stamp)
        hold.live = self.up & members
        await self.commit(gfid)

    def corrected(self, source, intent):
        """Return the old directory of an open intent. The destination decides a move, and a creation is undone."""
        entries = set(source.entries) - {old := (intent.old_name, intent.gfid)}
        if not intent.is_creation and self.inode(intent.new_parent).child(intent.new_name) != intent.gfid:
            entries.add(old)
        return source._replace(entries=tuple(sorted(entries)))

    def create_placeholder(self, disk, gfid, *edits):
        if gfid in disk.tree:
            raise Refused
        record = PLACEHOLDER if self.has("placeholder") else Record()
        disk.change(*edits, created=gfid, value=Inode(record=record, dirty=True, parent=ROOT))

    async def add_placeholders(self, gfid):
        if is_dir(gfid):
            await self.modify("create", self.up - self.holds[gfid].copies.keys(), [gfid], self.create_placeholder)

    async def overwrite(self, sink, gfid, good):
        if sink not in self.up:
            return
        if not is_dir(gfid):
            await self.modify("copy", [sink], [gfid], lambda disk, _: disk.change(written=gfid, value=good.data))
            return
        old = self.holds[gfid].copies[sink].entries
        for _, child in (extra := [entry for entry in old if entry not in good.entries]):
            await self.park(sink, gfid, child, [name for name, _ in extra])
        for name, child in good.entries:
            if (name, child) not in old:
                await self.place(sink, gfid, name, child)

    async def park(self, sink, at, child, names=None, holder=None):
        def request(disk, _):
            for name, gfid in disk.tree.get(at, Inode()).entries:
                if gfid == child and (names is None or name in names):
                    disk.change((at, name, ""))
                    if not self.has("park-displaced") and not disk.tree[child].links:
                        disk.destroy(child)

        await self.modify(f"park {child}", [sink], [holder or at], request)

    async def place(self, sink, at, name, child):
        """Give a name to the sink's copy of an object, or to a new placeholder."""

        def locate(disk):
            if at not in disk.tree:
                raise Refused
            return disk.tree.get(child), disk.tree.path(at)

        def request(disk, _):
            if child not in disk.tree:
                self.create_placeholder(disk, child, (at, name, child))
            elif is_dir(child) and (disk.tree[child].links or child in disk.tree.path(at)):
                raise Refused
            else:
                disk.change((at, name, child))

        for inode, path in (await self.ask("locate", locate, [sink])).values() if is_dir(child) else ():
            if child in path:
                if not self.has("cut"):
                    raise Violation("a recovery must move a directory into itself")
                await self.cut(sink, path[path.index(child) :])
            if inode and inode.links:
                if self.has("lock-donor"):
                    self.need(inode.parent)
                    self.keep_dirty(inode.parent, [sink])
                await self.park(sink, inode.parent, child, holder=at)
        await self.modify(f"place {child}", [sink], [at], request)

    async def cut(self, sink, path):
        """Park the first directory on the sink's path that the source of its parent does not list."""
        self.need(*path)
        for parent, child in pairwise(path):
            copies = self.holds[parent].copies
            await self.add_placeholders(parent)
            self.keep_dirty(parent, self.up)
            await self.store(Action.RESERVE, self.up, parent, Record(term=rules.next_term(copies)))
            if any(child not in copies[source].children for source in rules.sources(copies)):
                self.run.note(self, f"cuts a cycle at {child}")
                await self.store(Action.FLAG, [sink], parent, None)
                return await self.park(sink, parent, child)
        raise Unavailable

    async def heal(self, gfid, everywhere=True):
        return await self.locked([gfid], self.settle, gfid, everywhere)

    async def heal_indexed(self):
        """Recover the directories whose copies differ or are not clean, which are those in the heal indices."""
        trees = (await self.ask("index", lambda disk: dict(disk.tree))).values()
        for gfid in sorted({gfid for tree in trees for gfid in tree if is_dir(gfid)}):
            copies = {at: tree[gfid] for at, tree in enumerate(trees) if gfid in tree}
            if len(rules.current(copies)) < len(trees):
                with suppress(Stale):
                    await self.heal(gfid)

    # --- operations ---------------------------------------------------------------------------------------------------

    async def perform(self, op):
        if op.kind in ("sweep", "audit"):
            return await (self.sweep() if op.kind == "sweep" else self.audit())
        if op.kind in ("read", "heal", "write", "fsync"):
            if not is_dir(op.at):
                with suppress(Stale):
                    return await self.locked([op.at], self.use, op)
                await self.heal_indexed()
            return await self.locked([op.at], self.use, op)
        if op.kind == "make" and is_dir(op.value):
            return await self.locked([op.at, op.value], self.change_entry, op)
        if op.kind == "link":
            return await self.link(op)
        return await self.locked({op.at, op.to} - {""}, self.change_entry, op)

    async def link(self, op):
        """Hold the directory in which the file was last seen. If that fails, rely on the link counts."""

        def links(disk):
            return disk.tree.get(op.value, Inode()).links

        async def by_entry():
            await self.align([op.to, op.at])
            return op.value in self.inode(op.at).children and await self.change_entry(op)

        async def by_count(before):
            counts = await self.ask("count links", links, await self.align([op.to]))
            if self.has("link-counts"):
                if not any(counts.values()) and not any(before.values()):
                    return "ENOENT"
                if not all(0 < before[replica] <= count for replica, count in counts.items()):
                    return None
            return await self.change_entry(op._replace(at=op.to))

        with suppress(Stale):
            if reply := await self.locked([op.at, op.to], by_entry):
                return reply
        for _ in range(4):
            before = await self.ask("count links", links)
            if self.has("link-heals"):
                await self.heal_indexed()
                await self.sweep()
            if reply := await self.locked([op.to], by_count, before):
                return reply
        raise Unavailable

    async def use(self, op):
        inode = await self.settle(op.at, everywhere=op.kind == "heal")
        if op.kind in ("read", "heal"):
            await self.ask("confirm", lambda _: None)
            return inode.contents
        await self.commit(op.at)
        if op.kind == "write":
            await self.modify("write", self.live(op.at), [op.at], lambda d, _: d.change(written=op.at, value=op.value))
        else:
            await self.sync(op.at)
        await self.commit(op.at)
        return "ok"

    async def align(self, gfids):
        """Make one majority current in all these directories, and return it."""
        self.need(*gfids)
        for gfid in gfids:
            await self.settle(gfid)
        while not self.is_majority(self.live(*gfids)) and self.has("same-majority"):
            for gfid in gfids:
                await self.settle(gfid, everywhere=True)
        return self.live(*gfids)

    async def store_intent(self, gfids, intent):
        def request(disk, gfid):
            disk.sync(gfid)
            record = disk.tree[gfid].record._replace(intent=intent)
            disk.tree.edit(gfid, record=record)
            if self.has("sync-intent" if intent else "sync-cleared"):
                disk.store(gfid, record)

        if self.has("intent"):
            await self.modify("intent" if intent else "clear intent", self.live(*gfids), gfids, request)
        if self.has("intent-term"):
            await self.commit(*gfids)

    async def change_entry(self, op):
        held = sorted({op.at, op.to} - {""})
        changed = [op.to] if op.kind == "link" else list(held)
        await self.align(held)
        moved = self.inode(op.at).child(op.name) if op.is_move else ""
        victim = self.inode(op.to or op.at).child(op.new_name or op.name) if op.kind in ("remove", "rename") else ""
        path = await self.path(op.to) if is_dir(moved) and self.has("ancestors") else []
        if moved in path:
            return await self.refuse("EINVAL")
        for gfid in held if moved and self.has("move-syncs-path") else ():
            await self.sync_path(gfid)
        live = await self.align([*held, *path, *filter(is_dir, [victim])])
        refusals = await self.ask("check", lambda disk: _refusal(disk, op), live)
        if refusal := max(refusals.values(), default=""):
            return await self.refuse(refusal)
        born = await self.birth_record(op, live) if op.kind == "make" else None
        intent = Intent(moved, op.at, op.to, op.name, op.new_name) if moved else None
        if born and born.term and self.has("creation-intent"):
            intent = Intent(op.value, op.at, op.at, op.name, op.name)
        for gfid in changed if self.has("same-majority") else ():
            self.holds[gfid].live &= live
        await self.commit(*changed)
        if intent:
            await self.store_intent(changed, intent)
        await self.apply(op, changed, victim, born)
        await self.commit(*changed)
        if victim and not is_dir(victim) and self.has("sync-unlink"):
            trees = [self.run.replied[self, replica] for replica in self.live(*changed)]
            if any(tree[victim].links for tree in trees if victim in tree):
                await self.sync(*changed)
        if intent:
            if self.has("sync-rename"):
                await self.sync(*changed)
            await self.store_intent(changed, None)
        if born and is_dir(op.value):
            self.holds[op.value].live = self.live(op.at)
        return "ok"

    async def refuse(self, error):
        await self.ask("confirm", lambda _: None)
        return error

    async def apply(self, op, changed, victim, born):
        def request(disk, _):
            tree = disk.tree
            if _refusal(disk, op) or (op.is_move and tree[op.at].child(op.name) in tree.path(op.to)):
                raise Refused
            if op.kind == "link" and not tree.get(op.value, Inode()).links:
                raise Refused
            if born:
                create(disk, op.value, *tree.edits(op))
            else:
                disk.change(*tree.edits(op))
            if victim and not self.has("park-removed") and not tree[victim].links:
                disk.destroy(victim)

        def create(disk, gfid, *edits):
            if gfid in disk.tree:
                raise Refused
            dirty = is_dir(gfid) and self.has("born-dirty")
            disk.change(*edits, created=gfid, value=Inode(data="" if is_dir(gfid) else "new", record=born, dirty=dirty))
            self.run.synced_paths.discard(gfid)

        if is_dir(victim) and self.has("removed-dirty"):
            self.keep_dirty(victim, self.up)
        await self.modify(op.kind, self.live(*changed), changed[:1], request)

    async def birth_record(self, op, live):
        """Return the record of a new object. That of a directory outranks all earlier objects with its gfid."""
        if is_dir(op.value) and live & self.holds[op.value].copies.keys():
            raise Unavailable  # until a sweep has destroyed the old copies
        if not is_dir(op.value) or len(live) == self.replicas:
            return Record(holders=len(live) % self.replicas)
        self.need(ROOT)
        await self.settle(ROOT)
        ballots = [copy.record.ballot for copy in self.holds[op.value].copies.values()]
        term = await self.begin_term(ROOT, 1 + max(ballots, default=0))
        return Record(term, term, len(live))

    # --- the sweep ----------------------------------------------------------------------------------------------------

    async def collect(self):
        """Return the copies of each object that no reachable brick names."""
        copies = {}
        for (replica, _), tree in (await self.send("collect", self.up, [""], lambda d, _: dict(d.tree))).items():
            for gfid in tree.keys() - {ROOT}:
                copies.setdefault(gfid, {})[replica] = tree[gfid]
        return {gfid: each for gfid, each in sorted(copies.items()) if not any(copy.links for copy in each.values())}

    async def fence(self, gfid):
        await self.settle(gfid)
        await self.commit(gfid)

    async def raise_floor(self, ballot):
        if (await self.settle(ROOT)).record.term < ballot:
            await self.begin_term(ROOT, ballot)

    async def sweep(self):
        """Destroy the removed objects, and return whether there were any."""
        if not (first := await self.collect()):
            return False
        reached, copies = set(self.up), [copy for each in first.values() for copy in each.values()]
        if len(reached) < self.replicas:
            dirty = await self.ask("index", lambda d: [g for g, copy in d.tree.items() if not rules.is_clean(copy)])
            for gfid in sorted({g for each in dirty.values() for g in each if is_dir(g) and self.has("sweep-settles")}):
                with suppress(Stale):
                    await self.heal(gfid)
            for gfid in sorted({copy.parent for copy in copies if self.has("sweep-fences")}):
                with suppress(Stale):
                    await self.locked([gfid], self.fence, gfid)
        if (ballot := max(copy.record.ballot for copy in copies)) and self.has("floor"):
            await self.locked([ROOT], self.raise_floor, ballot)
        if self.has("sweep-syncs"):
            await self.ask("sync parking", lambda disk: disk.flush(lambda change: change.removed))
        second = await self.collect() if self.has("collect-twice") else first
        if self.up != reached:
            raise Interrupted

        def destroy(disk, gfid):
            inode, seen = disk.tree.get(gfid), first[gfid].get(self.run.bricks.index(disk))
            if inode and seen and not inode.links and inode.serial == seen.serial:
                disk.destroy(gfid)
                if self.has("sync-destroy"):
                    disk.flush(lambda change: change.destroyed)

        for gfid in first:
            if _serials(first[gfid]) == _serials(second.get(gfid, {})):
                await self.send("destroy", first[gfid], [gfid], destroy)
        return True

    async def audit(self):
        """Heal and read everything. The reachable bricks must then be equal and clean, with nothing parked."""
        seen, todo, trees = {}, [ROOT], [self.run.bricks[replica].tree for replica in self.up]

        def is_healed(gfid):
            return len(rules.current({at: tree[gfid] for at, tree in enumerate(trees) if gfid in tree})) == len(trees)

        for gfid in todo:
            inode = trees[0][gfid] if is_healed(gfid) else await self.heal(gfid)
            seen[gfid] = inode.contents
            todo += [child for child in inode.children if child not in todo]
        while await self.sweep():
            pass
        if not all(map(is_healed, seen)) or any(tree.visible() != seen or len(tree) > len(seen) for tree in trees):
            return "the bricks differ after a full heal"
        return seen


def _clear_dirty(disk, gfid):
    if gfid in disk.tree:
        disk.tree.edit(gfid, dirty=False)


def _sync(disk, gfid):
    if gfid not in disk.tree:
        raise Refused
    disk.sync(gfid)


def _refusal(disk, op):
    if not disk.tree.keys() >= {op.at, op.to} - {""}:
        raise Refused
    return disk.tree.refusal(op)


def _serials(copies):
    return {replica: (copy.serial, copy.record) for replica, copy in copies.items()}
