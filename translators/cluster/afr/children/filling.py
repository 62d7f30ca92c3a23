"""Copies that are not complete yet: a person has accepted a new, emptied or restored disk, and it is being filled.

Such a copy lacks names, and has files that are empty or half written. Only the other copies blame it for that. If they
are gone, it looks like a whole copy in which files were removed. So its root says itself that it is not complete, under
`trusted.afr.<name of the afr>.filling.volgraph-id`. While it does, the copy takes part only beside a complete one.

1. The mark is set and synced before the first name is made on the copy.
2. It is removed when a heal has left nothing to be done on this copy.

A root without the mark belongs to a complete copy. The mark is none of the counters of the changelog, in which no copy
blames itself.

Where two quorums need not share a copy, one that was away and is back gets such a mark, too, until it is healed (see
`left_behind`). So does a restored disk, as soon as a program has found it out: only the other copies show that it is
old, and without them it would be used.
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
"""How the reason begins for a copy that takes no part without a complete one."""
SEPARATOR = b"\0"
ALL_OWED = b"all"
"""The first word of a mark if the other copies blame this one for everything that it may lack."""
BEHIND = b"behind"
"""The first word of a mark if the copy was complete, and has missed changes since."""


@frozen
class Unfilled:
    """The mark on one root."""

    sources: tuple[str, ...] = ()
    """The names of the copies from which it is filled."""
    began_ns: int = 0
    """When that began, by the clock of the copy. What a heal has finished has the times of the original, which are
    older. On a restored disk that is not accepted yet: the ctime that its root had before this mark (see
    `older_disks`)."""
    all_owed: bool = False
    """The other copies blame this one for everything that it may lack, so a heal of what is on record fills it.
    Otherwise everything has to be compared."""
    is_behind: bool = False
    """The copy was complete, and has missed changes since."""

    @classmethod
    def read(cls, value: object) -> Unfilled | None:
        """None: there is no mark."""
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
        """Does the copy miss nothing but changes that the one of this name had?"""
        return self.is_behind and self.sources == (name,)

    @property
    def packed(self) -> bytes:
        names = [name.encode("utf-8", "surrogateescape") for name in self.sources]
        word = BEHIND if self.is_behind else ALL_OWED if self.all_owed else b""
        return SEPARATOR.join((word, b"%d" % self.began_ns, *names))

    @property
    def why(self) -> str:
        """Why the copy takes no part without a complete one, and what to do. It must contain no comma: callers join
        such reasons by commas."""
        names = " and ".join(self.sources) or "another copy"
        lost = f"if {names} is lost for good: heal --forget {self.sources[0] if self.sources else 'COPY'}"
        what = f"it misses changes that {names} has" if self.is_behind else f"it was being filled from {names}"
        return f"{NOT_COMPLETE}: {what} (bring back {names} and heal; {lost})"


class Filling:
    """Knows which children of one afr are not complete, according to their last answers, and changes their marks."""

    def __init__(self, afr: ReplicaSet) -> None:
        self._afr = afr
        self.marks: dict[int, Unfilled] = {}
        self.notes: list[Awaitable[None]] = []
        """Marks that may be under way. A heal could otherwise be faster, and leave the mark behind."""
        self._being_marked: set[int] = set()

    @property
    def key(self) -> str:
        return self._afr.copies.keys.filling

    def learn(self, child: int, xdata: Xdata) -> bool:
        """Take over a child's answer to a lookup of its root. True if it is news."""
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
        """The marked copies, if they miss only what one of them has. They must take part, or no heal could end that."""
        names = {self._afr.copies.name_of(child) for child in self.marks}
        are_so = all(mark.is_behind and mark.sources and names.issuperset(mark.sources) for mark in self.marks.values())
        return frozenset(self.marks if are_so else ())

    @property
    def advice(self) -> str:
        """Which copies are not complete, and the command that goes on with them; "" if all are.

        A heal of what is on record is enough, unless the program that accepted the copy was killed before it had
        recorded everything.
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
        """Mark a copy before it is filled. When this returns, the mark is on its disk."""
        await self._noted()
        names = tuple(self._afr.copies.name_of(source) for source in sorted(sources))
        known = self.marks.get(child)
        began = known.began_ns if known is not None and not known.is_behind else await self._afr.clocks.time_on(child)
        await self._mark(child, Unfilled(names, began, all_owed))

    async def note_behind(self, child: int, sources: Collection[int]) -> None:
        """Mark a copy that has missed changes. If it cannot store that, it is used as before."""
        names = tuple(self._afr.copies.name_of(source) for source in sorted(sources))
        with suppress(OSError):
            await self._mark(child, Unfilled(names, all_owed=True, is_behind=True))
            if await nothing_is_marked(self._afr):  # another program has healed all meanwhile
                await self.end([child])

    def note_older(self, child: int, sources: Sequence[int]) -> None:
        """Mark a copy that is an older state of itself, without waiting for it."""
        if sources and child not in self.marks and child not in self._being_marked:
            self._being_marked.add(child)
            self.notes.append(self._afr.tasks.start(self._mark_older(child, sources)))

    async def _mark_older(self, child: int, sources: Sequence[int]) -> None:
        """If a copy cannot store the mark, it is kept out only beside the others. A mark that is there stays: another
        program may have just accepted the copy."""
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
        """For `end_if_filled`, before a heal: how often each copy has gone away, and its mark."""
        return {child: (self._afr.copies.departures[child], self.marks.get(child)) for child in self._afr.copies.up}

    async def end_behind(self) -> None:
        """Nothing is on record any more of what a copy missed: another program has healed all."""
        await self.end([child for child in sorted(self._afr.copies.up) if self.is_behind(child)])

    def is_behind(self, child: int) -> bool:
        return child in self.marks and self.marks[child].is_behind

    async def end_if_filled(
        self, under_way: Mapping[int, tuple[int, Unfilled | None]], report: HealReport, compared: bool
    ) -> None:
        """After a heal of everything: remove the mark of each copy that lacks nothing any more. `compared`: not only
        what was on record was healed."""
        await self._noted()
        for child, (departures, mark) in under_way.items():
            is_whole = self._lacks_nothing(child, report) or await self._only_waits_for_decisions(child, report)
            if self._afr.copies.departures[child] != departures or not is_whole:
                continue
            mark = self.marks.get(child) if mark is not None else await self._told_behind(child)
            if mark is None or not (compared or mark.all_owed):
                continue
            if mark.is_behind or not report.split_brain:  # each copy knows by itself of a conflict in a whole file
                await self.end([child])

    async def _noted(self) -> None:
        while self.notes:
            await self.notes.pop()

    async def _told_behind(self, child: int) -> Unfilled | None:
        """Another program may have found since that the copy was behind."""
        call = self._afr.copies.own_call().with_xdata({self.key: 1})
        with suppress(OSError):
            mark = Unfilled.read(((await self._afr.children[child].lookup(call, ROOT_LOC)).xdata or {}).get(self.key))
            return mark if mark is not None and mark.is_behind else None
        return None

    def _lacks_nothing(self, child: int, report: HealReport) -> bool:
        """True if all that is left to do waits for other copies. What the disk of the copy finds damaged cannot be read
        there: nobody will take it for the right version."""
        name = self._afr.copies.name_of(child)
        left = [item for item in (*report.pending, *report.failed) if name not in item.damaged]
        return all(item.blamed and name not in item.blamed for item in left)

    async def _only_waits_for_decisions(self, child: int, report: HealReport) -> bool:
        """True if a copy that was behind lacks nothing but what stands at names in conflict."""
        may_be = self.is_behind(child) and report.split_brain and not report.failed and len(self._afr.copies.up) == 2
        return bool(may_be) and child not in await behind_beside_conflicts(self._afr)

    async def end(self, children: Sequence[int]) -> None:
        """Remove the mark, once everything else is on the disk. If a loss of power brings it back, a heal removes it
        again."""
        for child in children:
            node = self._afr.children[child]
            await synced(node)
            try:
                await node.removexattr(self._afr.copies.own_call(), ROOT_LOC, self.key)
            except OSError as error:
                if error.errno != errno.ENODATA:  # ENODATA: another program has healed the copy, too, and was faster
                    raise
            self._know(child, None)
