"""The cases in which a call may fail, judged from the network and the bricks. No state of the client is read."""

from itertools import combinations

from volgraph.translators.cluster.afr.strict.transaction import ATTEMPTS_MAX


def is_only_partial(records):
    """Return whether no copy of the highest term is complete."""
    return not records or max(records, key=lambda record: (record.term, not record.partial)).partial


class Observer:
    """The ghost state of one call."""

    def __init__(self, run, client):
        self.run, self.client, self.call = run, client, run.calls[client]
        self.changed = self.call.op.to or self.call.op.at
        self.faults, self.has_met_kept_lock = 0, False
        self.recipients = set()
        """The replicas to which the latest change was sent."""
        self.survivors = set()
        """Those that replied to it, and kept their lock until the client unlocked."""
        self.is_unlocked = self.has_reserved = False
        self.excuse = ""
        """Why the outcome of that change may be unknown."""

    def is_majority(self, replicas):
        return 2 * len(replicas) > len(self.run.bricks)

    def sent(self, recipients, replied):
        applied = replied - self.run.full
        self.recipients, self.survivors = recipients, applied if self.is_majority(applied) else replied
        self.survivors &= self.run.links[self.client]
        self.is_unlocked, self.excuse = False, ""

    def lost(self, replicas):
        self.faults += 1
        if (self.survivors if self.is_unlocked else self.survivors & self.run.full).intersection(replicas):
            self.excuse = "a survivor was lost"
        self.survivors.difference_update(replicas)

    def saw(self, client, what, gfid):
        """Observe a request of any client."""
        self.has_reserved |= what == "reserve" and client is self.client
        if gfid != self.changed or not self.recipients:
            return
        locked = {replica for replica in self.run.links[client] if self.run.locks.get((replica, gfid)) is client}
        is_other = client is not self.client
        if what == "receipt" and is_other:
            self.excuse = "a later receipt replaced the call's"
        elif what == "torn stamp" and (is_other or self.is_unlocked):
            self.excuse = "a disk stored only half of a stamp"
        elif what == "stamp" and is_other and ("old" in self.run.calls[client].traits or self.survivors - locked):
            self.excuse = "an old client, or one on another majority, began a term"
        elif what == "lock":
            preferred = self.survivors & self.run.full or self.survivors
            if 2 * len(preferred & locked) < len(self.recipients & locked) and (is_other or preferred <= locked):
                self.excuse = "the survivors were fewer than half of the sources"

    def may_fail(self):
        """Return whether the call may fail with an unknown outcome."""
        if not (faults := self.faults + len(self.run.full) + self.has_met_kept_lock):
            return False
        is_best_effort = self.call.op.kind == "sweep" or "old" in self.call.traits
        if is_best_effort or faults >= ATTEMPTS_MAX:
            return True
        if not self.is_majority(self.run.links[self.client] - self.run.full):
            return True
        return bool(self.recipients and (self.excuse or not self.survivors or self.may_be_removed()))

    def may_be_removed(self):
        return any(self.changed not in disk.tree.visible() for disk in self.run.specification.possible())

    def lacks_source(self, gfid):
        """Return whether an object's complete copies are all unreachable or outdated, now or before a link broke."""
        links, trees = self.run.links[self.client] - self.run.full, [brick.tree for brick in self.run.bricks]
        broken = set(self.call.up) - links
        for more in (each for size in range(len(broken) + 1) for each in combinations(broken, size)):
            records = [trees[replica][gfid].record for replica in links.union(more) if gfid in trees[replica]]
            if len(links) < len(trees) and is_only_partial(records):
                return True
        return False

    def is_replicated(self):
        """Return whether a majority has a complete copy of the new object, or another call may have removed it."""
        copies = [brick.tree.get(self.call.op.value) for brick in self.run.bricks]
        complete = [copy for copy in copies if copy and not copy.record.partial]
        may_be_removed = any(call.op.kind in ("remove", "rename") for call in self.run.calls.values())
        return self.is_majority(complete) or may_be_removed
