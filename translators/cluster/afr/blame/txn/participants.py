"""The role of each replica in one transaction, and the rules by which it changes. This module does no I/O."""

from collections.abc import Mapping

from attrs import define

from volgraph.translators.cluster.afr.mirror.changelog import NO_REPLICAS, Changelog, Counters, Kind
from volgraph.translators.cluster.afr.mirror.replicas import SuspectReplicas


@define(eq=False)
class Participants:
    """The replica sets of a transaction, by child index.

    They start from the cached state, are corrected by the pre-op replies, and then follow the results of the changes.
    Each method that could break an invariant asserts them all. Removing a replica from `live` breaks none.
    """

    kind: Kind
    suspects: SuspectReplicas
    live: set[int]
    """The replicas that have not disconnected, failed a phase or missed a change. It only shrinks after the pre-op."""
    initially_unblamed: frozenset[int]
    """The replicas that were current for this kind of change when the transaction began, including suspect ones."""
    good: frozenset[int]
    """The replicas that are good for this kind of change. They need not be live.

    Invariant: a subset of `initially_unblamed`, unless that is empty and the transaction changes entries.
    """
    fully_good: frozenset[int]
    """The replicas that are not blamed for any kind of change, so their replies have correct attributes.

    Invariant: a subset of `initially_unblamed`. It can exceed `good` if a replica became suspect before the pre-op.
    """

    # --- learned from the pre-op -------------------------------------------------------------------------------------

    stale_on_disk: frozenset[int] = NO_REPLICAS
    """The replicas that are blamed or partial for this kind of change, regardless of the cache.

    Invariant: disjoint from `initially_unblamed`.
    """
    stale_inode: frozenset[int] = NO_REPLICAS
    """Except for entry operations: the replicas with stale data or metadata. Their size or mtime may be journaled.

    Invariant: disjoint from `fully_good`.
    """
    stale_data: frozenset[int] = NO_REPLICAS
    """The replicas with stale data. Invariant: a subset of `stale_inode`."""
    stale_entries: frozenset[int] = NO_REPLICAS
    """For entry operations: the replicas that participate although they are stale (docs/design/replication.md).

    Invariant: disjoint from `good`.
    """
    incomplete: Mapping[int, Changelog] = {}
    """The changelogs of the replicas whose copies are flagged as partial. Invariant: disjoint from `fully_good`."""
    file_arbiters: frozenset[int] = NO_REPLICAS
    """For data changes: the file's arbiters. They get no writes but count towards the quorum.

    Invariant: disjoint from `initially_unblamed`.
    """
    arbiters_known: bool = False
    """Whether a pre-op reply has set `file_arbiters`, which further replies can only narrow."""

    # --- learned from the changes ------------------------------------------------------------------------------------

    blamed: frozenset[int] = NO_REPLICAS
    """The replicas that missed a successful change. Invariant: disjoint from `live`, `good` and `fully_good`."""
    blame_stored: frozenset[int] = NO_REPLICAS
    """The replicas whose blame is stored on a quorum. Invariant: a subset of `blamed`."""
    refused_data: frozenset[int] = NO_REPLICAS
    """The reachable replicas that refused data, as a full disk does. They get no further changes and no second flag."""
    to_flag_partial: frozenset[int] = NO_REPLICAS
    """The replicas that may hold only part of this transaction's data. They are flagged when the blame is written.

    Invariant: a subset of `blamed`.
    """

    def assert_invariants(self) -> None:
        assert self.good <= self.initially_unblamed or (self.kind is Kind.ENTRY and not self.initially_unblamed), self
        assert self.fully_good <= self.initially_unblamed, self
        assert self.initially_unblamed.isdisjoint(self.stale_on_disk | self.file_arbiters), self
        assert self.fully_good.isdisjoint(self.stale_inode.union(self.incomplete)), self
        assert self.stale_data <= self.stale_inode, self
        assert self.stale_entries.isdisjoint(self.good), self
        assert self.blamed.isdisjoint(self.live | self.good | self.fully_good), self
        assert self.blame_stored | self.to_flag_partial <= self.blamed, self

    @property
    def live_good(self) -> frozenset[int]:
        return self.good & self.live

    @property
    def live_arbiters(self) -> frozenset[int]:
        return self.file_arbiters & self.live

    @property
    def current_on_disk(self) -> set[int]:
        """The live replicas, other than arbiters, that no pre-op reply showed to be stale."""
        return self.live - self.stale_on_disk - self.file_arbiters

    def learn(self, child: int, record: Changelog) -> None:
        """Apply a replica's pre-op reply: the arbiters, whom it blames, and whether its own copy is partial."""
        if self.kind is Kind.DATA:
            self._learn_arbiters(record.file_arbiters)
        for other, counters in enumerate(record.pending):
            if any(counters):
                self._learn_stale(other, counters)
        if any(record.incomplete) and child not in record.file_arbiters:
            self.incomplete = {**self.incomplete, child: record}
            self._learn_stale(child, record.incomplete)
        self.assert_invariants()

    def _learn_arbiters(self, listed: frozenset[int]) -> None:
        """A replica is not good if any copy lists it as an arbiter, but gets the data unless every copy does."""
        self.initially_unblamed -= listed
        self.good -= listed
        self.fully_good -= listed
        self.file_arbiters = self.file_arbiters & listed if self.arbiters_known else listed
        self.arbiters_known = True

    def _learn_stale(self, child: int, missed: Counters) -> None:
        self.fully_good -= {child}
        if self.kind is not Kind.ENTRY:
            if missed[Kind.DATA]:
                self.stale_data |= {child}
            if missed[Kind.DATA] or missed[Kind.METADATA]:
                self.stale_inode |= {child}
        if missed[self.kind]:
            self.initially_unblamed -= {child}
            self.stale_on_disk |= {child}
            # If every replica of a directory is blamed, each lacks some entries. All then count as good, and each entry
            # is decided separately.
            all_lack_entries = self.kind is Kind.ENTRY and not self.initially_unblamed
            self.good = self.suspects.prefer_trusted(self.live if all_lack_entries else self.initially_unblamed)

    def blame(self, missed_by: frozenset[int]) -> None:
        """Drop the replicas that missed a successful change."""
        self.blamed |= missed_by
        if self.kind is Kind.DATA:
            self.to_flag_partial |= missed_by & self.live
        self.live -= missed_by
        self.good -= missed_by
        self.fully_good -= missed_by
        self.assert_invariants()

    def confirm_blame(self, children: frozenset[int]) -> None:
        """Record that a quorum has stored the blame of these replicas."""
        if children:
            self.blame_stored |= children
            self.assert_invariants()
