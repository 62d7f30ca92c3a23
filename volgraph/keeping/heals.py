"""Events for what a graph's healers did and what they left for the operator. Each is reported once."""

from __future__ import annotations

import logging
import os
import re
from collections import Counter
from collections.abc import Collection, Iterable, Mapping, Sequence
from contextlib import suppress
from functools import partial
from typing import TYPE_CHECKING

import anyio

from volgraph.graph import Gfid, Graph, ReplyFuture
from volgraph.graph.lazy_attrs import define, field, frozen

from ..healing import mirrors_up, not_entered, versions_kept, with_paths
from ..health import versions_wait
from ..shell_words import SpecWords
from .events import tell, visible

if TYPE_CHECKING:
    from volgraph.translators.cluster.afr import HealReport
    from volgraph.translators.cluster.afr.healing.report import Conflict, HealItem

REST_SECONDS, TOGETHER_SECONDS = 1.0, 60.0
"""Heals are reported in a batch once the healer has been idle for the first duration, or busy for the second."""
SEARCH_SECONDS = 10.0
"""The time limit for finding paths. An object does not record its path, and the tree may be large."""
NAMED = 3
"""The number of healed files that an event names. The rest are counted."""
ERRNO = re.compile(r"^\[Errno \d+\] ")
CONFLICTS_TOLD = 20
"""The number of conflicts per heal that get their own event."""


@frozen
class OpenConflict:
    """A conflict that awaits the operator's decision."""

    item: HealItem
    conflict: Conflict
    compared: bool
    """Found by a comparison. It may have no pending counters, so that only another comparison would find it."""

    @property
    def path(self) -> str:
        above = path_of(self.item)
        return os.path.join(above, os.fsdecode(self.conflict.name)) if self.conflict.name else above


@define
class Untold:
    """What has happened in one mirror since its last events."""

    healed: list[HealItem] = field(factory=list)
    unlisted: int = 0
    """The number of healed objects that are not listed."""
    conflicts: list[OpenConflict] = field(factory=list)
    failed: list[HealItem] = field(factory=list)


@define(eq=False)
class Heals:
    """Collects the results of every healer. `run` logs them as events."""

    graph: Graph
    spec: SpecWords
    conflicts: dict[tuple[str, Gfid, bytes], OpenConflict] = field(init=False, factory=dict)
    """Keyed by afr name, gfid and, for an entry conflict, the entry's name."""
    _new: dict[str, Untold] = field(init=False, factory=dict)
    """Unreported results, by afr name."""
    _nameless: dict[str, Untold] = field(init=False, factory=dict)
    """The unreported results whose paths are being looked up."""
    _troubles: set[tuple[str, str]] = field(init=False, factory=set)
    """The errors that have been reported and still persist."""
    _versions: Counter[str] = field(init=False, factory=Counter)
    """The last count of conflict copies, by afr name."""
    _news: ReplyFuture[None] = field(init=False, factory=ReplyFuture)

    def __attrs_post_init__(self) -> None:
        from volgraph.translators.cluster.afr import Afr

        for afr in self.graph.find(Afr):
            afr.crawler.listeners.append(partial(self._heard, afr.name))

    def _heard(self, afr: str, gfid: Gfid | None, compared: bool, report: HealReport) -> None:
        new = self._new.setdefault(afr, Untold())
        new.healed += report.healed
        new.unlisted += report.unlisted
        new.conflicts += self._new_conflicts(afr, gfid, compared, report)
        if gfid is None and not report.failed:
            self._troubles = {trouble for trouble in self._troubles if trouble[0] != afr}
        for item in report.failed:
            if (afr, item.reason) not in self._troubles:
                self._troubles.add((afr, item.reason))
                new.failed.append(item)
        if new.healed or new.conflicts or new.failed:
            self._news.resolve(None)

    def _new_conflicts(self, afr: str, gfid: Gfid | None, compared: bool, report: HealReport) -> list[OpenConflict]:
        """Record a report's conflicts and return the new ones. Drop known ones that this heal would have found."""
        from volgraph.translators.cluster.afr.healing.report import Conflict

        found = {
            (afr, item.gfid, each.name): OpenConflict(item, each, compared)
            for item in report.split_brain
            for each in item.conflicts or (Conflict(item.reason),)
        }
        for key, known in list(self.conflicts.items()):
            looked_at = key[1] == gfid if gfid is not None else compared or not known.compared
            if key[0] == afr and looked_at and key not in found:
                del self.conflicts[key]
        new = {key: conflict for key, conflict in found.items() if key not in self.conflicts}
        self.conflicts |= new
        return list(new.values())

    async def run(self) -> None:
        from volgraph.translators.cluster.afr import HealReport

        clock = self.graph.seams.clock
        while True:
            await self._news
            began = clock.monotonic()
            while clock.monotonic() - began < TOGETHER_SECONDS:
                self._news = ReplyFuture()
                if not await clock.within(REST_SECONDS, self._news):
                    break
            self._nameless, self._new = self._new, {}
            for new in self._nameless.values():
                in_conflict = [each.item for each in new.conflicts]
                with anyio.move_on_after(SEARCH_SECONDS):
                    await with_paths(self.graph, HealReport(new.healed, [], in_conflict, new.failed))
            healed = {afr: [item for item in new.healed if item.path] for afr, new in self._nameless.items()}
            self._tell_all(self._nameless)
            await self._tell_strays(healed)
            await self.tell_versions()

    async def _tell_strays(self, healed: Mapping[str, Collection[HealItem]]) -> None:
        """Report healed files that the `cluster/unify` above the mirror does not list.

        A file put on a brick out of band is replicated, but stays hidden: only the operator can confirm that it is not
        a file that was deleted long ago.
        """
        for afr, items in healed.items():
            with suppress(OSError):  # the namespace is offline; `volgraph heal` finds them too
                if not (strays := await not_entered(self.graph, afr, items)):
                    continue
                names, command = [path_of(item) for item in strays], self.spec.command("heal", "--adopt")
                more = f" and {len(names) - NAMED:,} more" if len(names) > NAMED else ""
                text = (
                    f"{afr} has {', '.join(names[:NAMED])}{more}, which the volume does not show. To enter: {command}"
                )
                facts = {"count": str(len(names)), "paths": "\n".join(map(visible, names[:NAMED])), "command": command}
                tell(logging.WARNING, text, "strays", mirror=afr, **facts)

    async def tell_versions(self) -> None:
        """Warn if the number of conflict copies has grown.

        Otherwise an operator who reads only warnings would not learn that a file was edited on two replicas.
        """
        for afr in mirrors_up(self.graph):
            with suppress(OSError):  # a replica went offline; the next heal reports it
                count = await versions_kept(afr)
                if count > self._versions[afr.name]:
                    command = self.spec.command("heal", "--versions")
                    text = f"{afr.name}: {versions_wait(count)}. To list them: {command}"
                    tell(logging.WARNING, text, "versions", mirror=afr.name, count=str(count), command=command)
                self._versions[afr.name] = count

    def tell_rest(self) -> None:
        """Report everything outstanding, before the volume is closed."""
        self._tell_all(self._nameless)
        self._tell_all(self._new)

    def _tell_all(self, news: dict[str, Untold]) -> None:
        while news:
            self._tell(*news.popitem())

    def _tell(self, afr: str, new: Untold) -> None:
        if new.healed:
            self._tell_healed(afr, new.healed, new.unlisted)
        for each in new.conflicts[:CONFLICTS_TOLD]:
            path, reason = each.path, each.conflict.reason
            command = self.spec.command("heal", "--info", path=path)
            text = f"{afr} has a conflict at {path}: {reason}. To decide it: {command}"
            tell(logging.WARNING, text, "conflict", mirror=afr, path=path, reason=reason, command=command)
        others = len(new.conflicts) - CONFLICTS_TOLD
        if others > 0:
            command = self.spec.command("heal", "--info")
            text = f"{afr} has {others:,} more conflicts. To see them: {command}"
            tell(logging.WARNING, text, "conflict", mirror=afr, count=str(others), command=command)
        for item in new.failed:
            path, reason = path_of(item), ERRNO.sub("", item.reason)
            text = f"{afr} cannot heal {path} now: {reason}"
            tell(logging.WARNING, text, "failing", mirror=afr, path=path, reason=reason)

    def _tell_healed(self, afr: str, items: Iterable[HealItem], unlisted: int) -> None:
        """Log one event for each set of healed replicas.

        In a single event, one file that came back from a restored disk would be lost among thousands that the disk
        lacked. A directory is omitted if one of its entries was healed too.
        """
        items = list(items)
        above = {os.path.dirname(item.path.rstrip(b"/")) for item in items if item.path not in (None, b"/")}
        groups: dict[tuple[str, ...], list[HealItem]] = {}
        for item in items:
            if item.path not in above:
                groups.setdefault(tuple(sorted(item.blamed)), []).append(item)
        *small, (copies, most) = sorted(groups.items(), key=lambda group: len(group[1]))
        for each, few in small:
            self._tell_group(afr, ", ".join(each), few, 0)
        self._tell_group(afr, ", ".join(copies), most, unlisted)
        for copy, count in sorted(Counter(each.copy for item in items for each in item.removed).items()):
            what = f"{count:,} name{'' if count == 1 else 's'}"
            text = f"{afr} has removed {what} on {copy} that the volume had removed"
            tell(logging.INFO, text, "removed", mirror=afr, copy=copy, count=str(count))

    def _tell_group(self, afr: str, copies: str, items: Sequence[HealItem], unlisted: int) -> None:
        """Log one `healed` event. Objects without a path are only counted; most have been deleted since."""
        names = list(dict.fromkeys(path_of(item) for item in items if item.path is not None))[:NAMED]
        count = len({item.gfid for item in items}) + unlisted
        what = ", ".join(names) or f"{count:,} object{'' if count == 1 else 's'}"
        more = f" and {count - len(names):,} more" if names and count > len(names) else ""
        text = f"{afr} has healed {what}{more}{f' on {copies}' if copies else ''}"
        facts = {"copies": copies, "count": str(count), "paths": "\n".join(map(visible, names))}
        tell(logging.INFO, text, "healed", mirror=afr, **facts)


def path_of(item: HealItem) -> str:
    return item.gfid.text if item.path is None else os.fsdecode(item.path)
