"""Reads without a lock (rules 33 to 35).

Such a read changes nothing, so all possible readers run together. After each message, `Readers` records what that
brick would reply to any question. A reader may combine replies from any of those moments, and lose the others. It began
just before its earliest reply. One sequential history must explain the results of all readers and all calls.
"""

from collections import defaultdict
from copy import copy as shallow_copy
from functools import cache
from math import inf
from typing import NamedTuple

from tests.support.models.quorums import majority_of
from volgraph.translators.cluster.afr.strict import rules
from volgraph.translators.storage.strict.terms import Stored, Summary, Term, may_search

from .disk import ROOT, Inode, is_dir

NAMES = "xyz"
CONTENTS, EXISTS = "contents", "exists"
NOW = inf
"""The epoch of a reply that a brick would still give."""


class Fact(NamedTuple):
    """What a reader has found. The result of a path lookup is a series of facts, which must hold in that order."""

    gfid: str
    subject: str
    """A name, `CONTENTS` or `EXISTS`."""
    value: str = ""
    may_be_removed: bool = False
    """A removed file may remain usable. A directory that is read like a file needs a lookup of its name as well."""

    def __str__(self):
        return f"{self.gfid}/{self.subject}: {self.value or 'none'}"

    def holds_in(self, visible):
        if self.gfid not in visible:
            return self.may_be_removed
        if self.subject == CONTENTS:
            return visible[self.gfid] == self.value
        entries = dict(entry.split("=") for entry in visible[self.gfid].split() if "=" in entry)
        return self.subject == EXISTS or entries.get(self.subject, "") == self.value


class Search(NamedTuple):
    """A brick's reply for one component of a path."""

    condition: Term | None
    fact: Fact


class Lookup(NamedTuple):
    """A question for the paths that begin with a name. A reply has a `Search` for each component."""

    directory: str
    name: str


class Read(NamedTuple):
    """A question for an object, by gfid or with the lookup that finds it. A reply is the copy."""

    gfid: str
    path: tuple[Search, ...] = ()


def _flaws(copy):
    return copy.record.partial, copy.unverified, not copy.links


def _is_peer(first, other):
    return other.record.term == first.record.term and _flaws(other) <= _flaws(first)


def _summary(copy):
    return Summary(*Term.of(copy.record), nlink=1, size=0, mode=copy.data, uid=0, gid=0)


_SUPPORTERS = (
    lambda first, other: other.record.term <= first.record.term,
    lambda first, other: other.record.term <= first.record.term and rules.is_clean(other),
    lambda first, other: other[:2] == first[:2],
    lambda first, other: other[:2] == first[:2] and _is_peer(first, other),
    _is_peer,
)
"""Replies about an object have too many combinations. Each is tried with the latest others of one of these kinds."""


class Readers:
    """The replies so far. A result is a series of facts, with the epoch in which its read began."""

    def __init__(self, replicas, without):
        self.replicas, self.without, self.has = replicas, without, without.__ne__
        self.trees, self.offered = [{}] * replicas, [set()] * replicas
        self.heard = {}
        """For each question, the last epoch in which each replica gave each reply."""
        self.results = {}
        self.at_risk = frozenset()
        """The gfids and terms in which a holder has lost an unsynced change. Their copies are reported as dirty."""
        self.searches = cache(lambda *args: tuple(self._searches(*args)))
        self.accepted = cache(lambda gfid, group: set(self._accepted(gfid, dict(group))))

    def copy(self):
        new = shallow_copy(self)
        new.trees, new.offered = list(self.trees), list(self.offered)
        new.heard, new.results = dict(self.heard), dict(self.results)
        return new

    def key(self):
        return self.at_risk, frozenset(
            (question, frozenset(replies.items())) for question, replies in self.heard.items()
        )

    def forget(self, is_forgotten):
        self.heard = {
            question: {key: epoch for key, epoch in replies.items() if not is_forgotten(question, key[1], epoch)}
            for question, replies in self.heard.items()
        }

    def forget_object(self, gfid):
        """End the reads that have seen an earlier object with this gfid."""

        def is_about(question, reply, epoch):
            path = reply if isinstance(question, Lookup) else question.path
            return epoch != NOW and gfid in (question[0], *(search.fact.gfid for search in path))

        self.forget(is_about)

    def note_loss(self, tree, changes):
        if self.has("late-loss"):
            gfids = {gfid for change in changes for gfid in change.modified} & tree.keys()
            self.at_risk |= {(gfid, tree[gfid].record.term) for gfid in gfids}
            self.trees = [{}] * self.replicas

    def ask(self, trees, epoch):
        """Record the replies of the bricks that have changed, and return the new results."""
        changed, new = set(), set()
        for replica, tree in enumerate(trees):
            if tree == self.trees[replica]:
                continue
            offered = set(self.replies_of(tree))
            for question, reply in offered ^ self.offered[replica]:
                last = NOW if (question, reply) in offered else epoch
                self.heard[question] = {**self.heard.get(question, {}), (replica, reply): last}
                changed.add(question)
            self.trees[replica], self.offered[replica] = dict(tree), offered
        for question in changed:
            replies = sorted(self.heard[question].items(), key=lambda item: (-item[1], item[0][0]))
            results = set(self.reads(question, replies) if isinstance(question, Read) else self.lookups(replies))
            new |= results - self.results.get(question, set())
            self.results[question] = results
        return new

    def instant_results(self):
        return {result for results in self.results.values() for result in results if result[1] == NOW}

    # --- what a brick replies -----------------------------------------------------------------------------------------

    def replies_of(self, tree):
        """Yield each question with each reply. Paths have one or two components, and start at any directory."""
        copies = {gfid: self.as_reported(gfid, inode) for gfid, inode in tree.items()}
        searches = {gfid: self.searches(gfid, copy) for gfid, copy in copies.items()}
        for gfid, copy in copies.items():
            intent = tree.get(tree[gfid].parent, Inode()).record.intent
            if intent and intent.is_creation and intent.gfid == gfid and self.has("undecided-gfid"):
                continue
            yield Read(gfid), copy
            for first in searches[gfid]:
                yield (question := Lookup(gfid, first.fact.subject)), (first,)
                child = first.fact.value
                if child.islower() and (first.condition or not self.has("contents-need-terms")):
                    yield Read(child, (first,)), copies[child]
                for second in searches.get(child, ()):
                    if (first.condition and second.condition) or not self.has("path-order"):
                        yield question, (first, second)

    def as_reported(self, gfid, inode):
        record = inode.record._replace(ballot=min(inode.record.ballot, inode.record.term + 1))
        dirty = inode.dirty or (gfid, record.term) in self.at_risk
        return Inode(*inode[:2], record, dirty, inode.unverified, links=gfid == ROOT or inode.links > 0)

    def stored(self, copy, rule):
        clauses = f"{rule}-complete", f"{rule}-verified", f"{rule}-named"
        is_refused = any(flaw and self.has(clause) for flaw, clause in zip(_flaws(copy), clauses, strict=True))
        return None if is_refused else Stored(copy.record, copy.dirty)

    def _searches(self, gfid, copy):
        """Try the right guess, and wrong ones."""
        if is_dir(gfid) and (stored := self.stored(copy, "search")):
            term = Term.of(copy.record)
            for condition in {None, term, term._replace(number=0), term._replace(holders=self.replicas // 2 + 1)}:
                checked = self.as_checked(stored, condition)
                for name in NAMES:
                    if may_search(condition, checked, name):
                        yield Search(condition, Fact(gfid, name, copy.child(name)))

    def as_checked(self, stored, condition):
        """Hide from `may_search` what the omitted clause would check."""
        record, dirty = stored
        if condition is None:
            return Stored(record, dirty and self.has("search-clean"))
        hidden = {
            "search-term": {"term": condition.number, "ballot": condition.number + record.ballot - record.term},
            "search-holders": {"holders": condition.holders},
            "search-ballot": {"ballot": record.term},
            "search-intent": {"intent": None},
        }
        return Stored(self.hiding(record, hidden), dirty)

    def hiding(self, record, hidden):
        return record._replace(**hidden[self.without]) if self.without in hidden else record

    # --- what a client accepts ----------------------------------------------------------------------------------------

    @property
    def quorum(self):
        return majority_of(self.replicas)

    def replies_needed(self, conditions):
        return max(self.quorum.count, rules.replies_needed(conditions, self.replicas))

    def lookups(self, replies):
        """Rule 33. The replies are sorted, the latest first."""
        groups = defaultdict(dict)
        for (replica, path), epoch in replies:
            compared = path if self.has("search-agree") else tuple((each.condition, each.fact[:2]) for each in path)
            groups[compared].setdefault(replica, (path, epoch))
        for compared, group in groups.items():
            conditions = [condition for condition, _ in compared]
            needed = self.replies_needed(conditions if self.has("search-all-holders") else ())
            if not any(conditions) and not self.has("search-majority"):
                needed -= 1
            if len(used := list(group.values())[:needed]) == needed:
                yield from ((tuple(each.fact for each in path), used[-1][1]) for path, _ in used)

    def groups(self, replies, smallest):
        """Yield combinations of replies, each with the epoch of its earliest."""
        for first, (origin, last) in {copy: (replica, epoch) for (replica, copy), epoch in reversed(replies)}.items():
            for supports in _SUPPORTERS:
                group = {}
                for (replica, other), epoch in ((origin, first), last), *replies:
                    if not group or (replica not in group and supports(first, other)):
                        group[replica] = other
                        if len(group) >= smallest:
                            yield frozenset(group.items()), min(last, epoch)

    def reads(self, question, replies):
        needed = self.replies_needed([each.condition for each in question.path])
        names = [each.fact for each in question.path]
        for group, start in set(self.groups(replies, needed if self.has("read-majority") else 1)):
            yield from (((*names, fact), start) for fact in self.accepted(question.gfid, group))

    def _accepted(self, gfid, copies):
        """Rules 34 and 35. A file's data stands for its attributes, and those of a directory show that it exists."""
        contents = {replica: Fact(gfid, CONTENTS, copy.contents, not is_dir(gfid)) for replica, copy in copies.items()}
        quorum = self.quorum if self.has("read-majority") else majority_of(len(copies))
        for replica in rules.readable(copies, quorum, is_dir(gfid) and self.has("read-clean-majority")):
            yield contents[replica]
        for replica in rules.readable(copies, quorum, is_dir=False):
            yield contents[replica]._replace(may_be_removed=True)
        witnesses = self.witnesses(gfid, copies)
        if witnesses and is_dir(gfid):
            yield Fact(gfid, EXISTS, "yes")
        answers = {contents[replica] for replica in witnesses}
        compared = answers if self.has("witness-data") else {len(fact.value) for fact in answers}
        is_creating = self.has("witness-intent") and any(copies[replica].record.is_creating for replica in witnesses)
        if not is_creating and (len(compared) == 1 or not self.has("witness-agree")):
            yield from answers
        if not is_dir(gfid):
            yield from (contents[replica] for replica in self.confirmed_entries(copies))

    def confirmed_entries(self, copies):
        """The summaries may even be older than the entry, which permits more than the rule does."""
        summaries = {replica: _summary(copy) for replica, copy in copies.items() if self.stored(copy, "summary")}
        for replica, copy in copies.items():
            if rules.confirms_entry(replica, copy, _summary(copy), summaries, self.quorum):
                yield replica

    def witnesses(self, gfid, copies):
        hidden = {
            "witness-term": {"term": 0, "ballot": 0},
            "witness-holders": {"holders": self.replicas // 2 + 1},
            "witness-ballot": {"ballot": 0},
        }
        copies = {replica: copy._replace(record=self.hiding(copy.record, hidden)) for replica, copy in copies.items()}
        if not is_dir(gfid):
            return rules.attribute_witnesses(copies, self.quorum)
        if not self.has("witness-verified"):
            copies = {replica: copy._replace(unverified=False) for replica, copy in copies.items()}
        found = rules.directory_witnesses(copies, self.quorum)
        return found if all(copies[replica].links for replica in found) or not self.has("witness-named") else ()
