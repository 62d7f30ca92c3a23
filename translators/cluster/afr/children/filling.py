"""The resync marker, which keeps an incomplete replica from serving on its own.

After the operator accepts a new, emptied or restored disk, it lacks entries and has empty or partial files until it is
resynced. Only the other replicas blame it for this, so without them it would look like a complete replica whose files
had been removed. Its own root is therefore marked, under `trusted.afr.<afr>.filling.volgraph-id`. A marked replica
serves only alongside a complete one.

1. The marker is set and synced before the first entry is created on the replica.
2. It is removed once a heal leaves nothing to do on the replica.

A root without the marker is complete. The marker is separate from the changelog counters, in which no replica blames
itself.

Two other cases use the marker. If quorums need not overlap, a replica that returns outdated is marked until it is
healed. A rolled-back disk is marked as soon as a client detects it, since only the other replicas show that it is old.
"""

from __future__ import annotations

import errno
import os
from collections.abc import Awaitable, Collection, Mapping, Sequence
from contextlib import suppress

from volgraph.graph import ROOT_LOC, Xdata
from volgraph.graph.lazy_attrs import frozen
from volgraph.translators.cluster.synced_root import synced

from ..healing.report import HealReport
from ..reads.inspecting import nothing_is_marked
from ..replica_set import ReplicaSet
from .left_behind import behind_beside_conflicts

NOT_COMPLETE = "it is not complete"
"""The prefix of the reason for a replica that cannot serve without a complete one."""
SEPARATOR = b"\0"
ALL_OWED = b"all"
"""The marker's first field if the others blame this replica for everything it may lack."""
BEHIND = b"behind"
"""The marker's first field if the replica was complete and has since missed changes."""


@frozen
class Unfilled:
    """The decoded resync marker of one root."""

    sources: tuple[str, ...] = ()
    """The names of the replicas from which it is resynced."""
    began_ns: int = 0
    """When the resync began, by the replica's clock. Objects finished by a heal have the source's older times.

    On a rolled-back disk that is not yet accepted, this is instead the root's ctime before the marker was set.
    """
    all_owed: bool = False
    """Whether the others blame this replica for everything it may lack, so that an index heal completes it.

    Otherwise the whole tree must be compared.
    """
    is_behind: bool = False
    """Whether the replica is only outdated: it was complete and has since missed changes."""

    @classmethod
    def read(cls, value: object) -> Unfilled | None:
        """Decode a marker. Return None if there is none."""
        if not isinstance(value, (bytes, bytearray, memoryview)) or not value:
            return None
        word, _, rest = bytes(value).partition(SEPARATOR)
        began, *names = rest.split(SEPARATOR)
        sources = tuple(name.decode("utf-8", "surrogateescape") for name in names)
        return cls(
            sources,
            int(began) if began.isdigit() and len(began) < 20 else 0,
            word in (ALL_OWED, BEHIND),
            word == BEHIND,
        )

    def is_behind_only(self, name: str) -> bool:
        """Return whether the replica is outdated and `name` is its only source."""
        return self.is_behind and self.sources == (name,)

    @property
    def packed(self) -> bytes:
        names = [name.encode("utf-8", "surrogateescape") for name in self.sources]
        word = BEHIND if self.is_behind else ALL_OWED if self.all_owed else b""
        return SEPARATOR.join((word, b"%d" % self.began_ns, *names))

    @property
    def why(self) -> str:
        """Why the replica cannot serve alone, with a hint. It must have no comma, since callers join with commas."""
        names = " and ".join(self.sources) or "another copy"
        lost = f"if {names} is lost for good: heal --forget {self.sources[0] if self.sources else 'COPY'}"
        what = f"it misses changes that {names} has" if self.is_behind else f"it was being filled from {names}"
        return f"{NOT_COMPLETE}: {what} (bring back {names} and heal; {lost})"


class Filling:
    """Tracks the resync markers that the replicas last reported, and sets and clears them."""

    def __init__(self, afr: ReplicaSet) -> None:
        self._afr = afr
        self.marks: dict[int, Unfilled] = {}
        self.notes: list[Awaitable[None]] = []
        """Marker writes that may be in flight. A heal awaits them, or it could finish first and leave a marker set."""
        self._being_marked: set[int] = set()

    @property
    def key(self) -> str:
        return self._afr.copies.keys.filling

    def learn(self, child: int, xdata: Xdata) -> bool:
        """Update from the reply to a root lookup. Return whether a marker appeared or disappeared."""
        return self._know(child, Unfilled.read(xdata.get(self.key)))

    def _know(self, child: int, mark: Unfilled | None) -> bool:
        news = (mark is None) == (child in self.marks)
        if mark is None:
            self.marks.pop(child, None)
            self._afr.copies.unfilled.discard(child)
        else:
            self.marks[child] = mark
            if not mark.is_behind:
                self._afr.copies.unfilled.add(child)
        return news

    @property
    def behind_each_other(self) -> frozenset[int]:
        """The marked replicas, if they are outdated only relative to each other.

        They must be admitted, or no heal could ever clear their markers.
        """
        names = {self._afr.copies.name_of(child) for child in self.marks}
        are_so = all(mark.is_behind and mark.sources and names.issuperset(mark.sources) for mark in self.marks.values())
        return frozenset(self.marks if are_so else ())

    @property
    def advice(self) -> str:
        """A hint naming each resyncing replica and the command that continues its resync, or "" if there is none.

        An index heal is enough, unless the accepting process was killed before it had recorded all the blame.
        """
        words = []
        for child, mark in sorted(self.marks.items()):
            if mark.is_behind:
                continue
            name = self._afr.copies.name_of(child)
            command = "heal" if mark.all_owed else f"heal --accept {name}"
            words.append(f"{name} is being filled and not complete: {command} goes on")
        return "; ".join(words)

    async def begin(self, child: int, sources: Collection[int], all_owed: bool) -> None:
        """Durably mark a replica before its resync starts."""
        await self._noted()
        names = tuple(self._afr.copies.name_of(source) for source in sorted(sources))
        known = self.marks.get(child)
        began = known.began_ns if known is not None and not known.is_behind else await self._afr.clocks.time_on(child)
        await self._mark(child, Unfilled(names, began, all_owed))

    async def note_behind(self, child: int, sources: Collection[int]) -> None:
        """Mark a replica as outdated. If it cannot store the marker, it is used as before."""
        names = tuple(self._afr.copies.name_of(source) for source in sorted(sources))
        with suppress(OSError):
            await self._mark(child, Unfilled(names, all_owed=True, is_behind=True))
            if await nothing_is_marked(self._afr):  # another client healed everything meanwhile
                await self.end([child])

    def note_older(self, child: int, sources: Sequence[int]) -> None:
        """Mark a rolled-back replica in the background."""
        if sources and child not in self.marks and child not in self._being_marked:
            self._being_marked.add(child)
            self.notes.append(self._afr.tasks.start(self._mark_older(child, sources)))

    async def _mark_older(self, child: int, sources: Sequence[int]) -> None:
        """Set the marker on a rolled-back replica, unless it has one: another client may have just accepted it.

        A replica that cannot store the marker is rejected only while the others are present.
        """
        names = tuple(map(self._afr.copies.name_of, sources))
        try:
            with suppress(OSError):
                root = (await self._afr.children[child].lookup(self._afr.copies.own_call(), ROOT_LOC)).iatt
                mark = Unfilled(names, max(0, root.ctime_ns), all_owed=True, is_behind=True)
                await self._mark(child, mark, os.XATTR_CREATE)
        finally:
            self._being_marked.discard(child)

    async def _mark(self, child: int, mark: Unfilled, flags: int = 0) -> None:
        node = self._afr.children[child]
        await node.setxattr(self._afr.copies.own_call(), ROOT_LOC, {self.key: mark.packed}, flags)
        await synced(node)
        self._know(child, mark)

    def under_way(self) -> Mapping[int, tuple[int, Unfilled | None]]:
        """Return each online replica's departure count and marker before a heal, for `end_if_filled`."""
        return {child: (self._afr.copies.departures[child], self.marks.get(child)) for child in self._afr.copies.up}

    async def end_behind(self) -> None:
        """Clear the markers of outdated replicas. Call when another client has healed everything that was pending."""
        await self.end([child for child in sorted(self._afr.copies.up) if self.is_behind(child)])

    def is_behind(self, child: int) -> bool:
        return child in self.marks and self.marks[child].is_behind

    async def end_if_filled(
        self, under_way: Mapping[int, tuple[int, Unfilled | None]], report: HealReport, compared: bool
    ) -> None:
        """After a full heal, clear the marker of each replica that is now complete.

        `compared` means that the heal compared the whole tree, not only the indexed objects.
        """
        await self._noted()
        for child, (departures, mark) in under_way.items():
            is_whole = self._lacks_nothing(child, report) or await self._only_waits_for_decisions(child, report)
            if self._afr.copies.departures[child] != departures or not is_whole:
                continue
            mark = self.marks.get(child) if mark is not None else await self._told_behind(child)
            if mark is None or not (compared or mark.all_owed):
                continue
            if mark.is_behind or not report.split_brain:  # each replica records a file's split-brain itself
                await self.end([child])

    async def _noted(self) -> None:
        while self.notes:
            await self.notes.pop()

    async def _told_behind(self, child: int) -> Unfilled | None:
        """Read the replica's outdated marker, which another client may have set in the meantime."""
        call = self._afr.copies.own_call().with_xdata({self.key: 1})
        with suppress(OSError):
            mark = Unfilled.read(((await self._afr.children[child].lookup(call, ROOT_LOC)).xdata or {}).get(self.key))
            return mark if mark is not None and mark.is_behind else None
        return None

    def _lacks_nothing(self, child: int, report: HealReport) -> bool:
        """Return whether all remaining heals concern other replicas.

        Objects that this replica's own disk reports as damaged are ignored. They cannot be read there, so nobody will
        mistake them for the right version.
        """
        name = self._afr.copies.name_of(child)
        left = [item for item in (*report.pending, *report.failed) if name not in item.damaged]
        return all(item.blamed and name not in item.blamed for item in left)

    async def _only_waits_for_decisions(self, child: int, report: HealReport) -> bool:
        """Return whether an outdated replica lacks only entries that are in split-brain."""
        may_be = self.is_behind(child) and report.split_brain and not report.failed and len(self._afr.copies.up) == 2
        return bool(may_be) and child not in await behind_beside_conflicts(self._afr)

    async def end(self, children: Sequence[int]) -> None:
        """Sync each replica and then remove its marker. If a power loss restores it, a heal removes it again."""
        for child in children:
            node = self._afr.children[child]
            await synced(node)
            try:
                await node.removexattr(self._afr.copies.own_call(), ROOT_LOC, self.key)
            except OSError as error:
                if error.errno != errno.ENODATA:  # ENODATA: another client healed the replica first
                    raise
            self._know(child, None)
