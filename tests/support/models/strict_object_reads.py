"""The model of one object, with a reader whose replies each carry the state of their copy (rules 33 to 35).

The reader asks one replica at a time, between any two messages of the writers. Its result must be recent, and every
source of a later recovery must contain it. The contents stand for a name, for attributes or for data.
"""

import attrs

from tests.support.models.strict_object import REPLICAS, Model, Probe, canonical, renamed
from volgraph.translators.cluster.afr.strict import rules
from volgraph.translators.storage.strict.terms import Stored, Summary, Term, may_search

REVOCABLE_READ = "a recovery can undo what a read has returned"
READS = ("name", "current", "witnesses", "entry")


def stored(copy):
    return None if copy.record.partial or copy.unverified else Stored(copy.record, copy.dirty)


def summary(copy, data):
    """The contents are the mode, which no rule compares between clean copies."""
    return Summary(*Term.of(copy.record), nlink=1, size=0, mode=data, uid=0, gid=0)


@attrs.frozen
class ReadModel(Model):
    reader: bool = True
    reads: tuple[str, ...] = attrs.field(default=READS, converter=tuple)
    """The rules by which the reader accepts replies. Each is a method that yields the replicas with a valid reply."""

    def renamed(self, state):
        return renamed(state, True)

    def canonical(self, state):
        return canonical(state, True)

    # --- the rules ----------------------------------------------------------------------------------------------------

    def name(self, copies, data):
        for condition in None, *{Term.of(copy.record) for copy in copies.values()}:
            found = [at for at, copy in copies.items() if stored(copy) and may_search(condition, stored(copy), b"x")]
            has_holders = len(found) >= rules.replies_needed([condition], self.replicas)
            has_quorum = self.quorum.met(found) or self.without == "name-majority"
            if has_holders and has_quorum and len({data[at] for at in found}) == 1:
                yield from found

    def current(self, copies, data):
        yield from rules.readable(copies, self.quorum, is_dir=False)

    def witnesses(self, copies, data):
        found = rules.attribute_witnesses(copies, self.quorum)
        if len({data[at] for at in found}) == 1 or self.without == "shared-answer":
            yield from found

    def entry(self, copies, data):
        """Any reply may be the listing's, and is then its replica's summary too. That permits more than the rule."""
        listed = {at: summary(copy, "" if self.without == "entry-agree" else data[at]) for at, copy in copies.items()}
        if self.without == "entry-term":
            listed = {at: each._replace(term=0) for at, each in listed.items()}
        after = {at: listed[at] for at, copy in copies.items() if stored(copy) or self.without == "entry-complete"}
        yield from (at for at in copies if rules.confirms_entry(at, copies[at], listed[at], after, self.quorum))

    def accepted(self, probes):
        copies = {at: copy for at, probe in enumerate(probes) for copy in probe.reply}
        data = [probe.data for probe in probes]
        return sorted({at for read in self.reads for at in getattr(self, read)(copies, data)})

    # --- the reader ---------------------------------------------------------------------------------------------------

    def reader_steps(self, state):
        """A read may end with any reply. Unless `interleave`, it ends with the first that suffices."""
        begun = state._replace(known_at_read=state.known_at_read or state.known)
        ended = state._replace(probes=(Probe(),) * self.replicas, known_at_read="")
        for at, disk in enumerate(state.disks):
            if state.probes[at].reply:
                continue
            copy = disk.copy._replace(record=disk.copy.record._replace(ballot=disk.copy.record.term))
            label, asked = f"asks {REPLICAS[at]}", begun.with_probe(at, data=disk.data, reply=(copy,))
            for valid in (accepted := self.accepted(asked.probes)):
                value = (state.disks if self.without == "state-with-data" else asked.probes)[valid].data
                yield label, self.return_final(ended, value, begun.known_at_read)
            if self.interleave or not (accepted or self.is_read_futile(asked)):
                yield label, asked
        if self.interleave and sum(map(any, state.probes)) >= self.majority:
            yield "starts again", ended

    def is_read_futile(self, state):
        """Return whether the replies so far are not part of a smallest set that could suffice.

        That is a bare majority, or else holders that agree and have not left their term.
        """
        replies = [(*probe.reply, probe.data) for probe in state.probes if probe.reply]
        if len(replies) < self.majority:
            return False
        term = replies[0][0].record.term
        left = [disk for disk, probe in zip(state.disks, state.probes, strict=True) if not probe.reply]
        may_join = self.power or self.replace or any(disk.copy.record.term <= term for disk in left)
        is_shared = len({(copy.record, data) for copy, data in replies}) == 1 and not replies[0][0].record.partial
        return not (left and may_join and is_shared)

    def return_final(self, state, value, known_at_start):
        """With power loss, a read may return changes that are not synced yet."""
        state = self.return_read(state, value, known_at_start)
        for group in () if self.power or state.error else self.groups(self.majority):
            copies = {at: state.disks[at].copy for at in group}
            sources = rules.sources(copies) if rules.has_quorum(copies, self.quorum) else ()
            if not all(state.disks[at].data.startswith(value) for at in sources):
                return state._replace(error=REVOCABLE_READ)
        return state
