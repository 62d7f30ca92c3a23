"""Tells what the healers of a graph have done, and what they leave to a person: each thing once."""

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
"""Heals are told together once the healer has rested for the first time, or has worked for the second."""
SEARCH_SECONDS = 10.0
"""How long names are searched. An object does not know its name, and a tree may be large."""
NAMED = 3
"""So many healed files are named; the others are counted."""
ERRNO = re.compile(r"^\[Errno \d+\] ")
CONFLICTS_TOLD = 20
"""So many conflicts of one heal are told one by one."""


@frozen
class OpenConflict:
    """Something that waits for a person's decision."""

    item: HealItem
    conflict: Conflict
    compared: bool
    """It bears no mark: only a comparison finds it."""

    @property
    def path(self) -> str:
        above = path_of(self.item)
        return os.path.join(above, os.fsdecode(self.conflict.name)) if self.conflict.name else above


@define
class Untold:
    """What has happened in one mirror since the last events."""

    healed: list[HealItem] = field(factory=list)
    unlisted: int = 0
    """How many more were healed."""
    conflicts: list[OpenConflict] = field(factory=list)
    failed: list[HealItem] = field(factory=list)


@define(eq=False)
class Heals:
    """Listens to every healer. `run` tells."""

    graph: Graph
    spec: SpecWords
    conflicts: dict[tuple[str, Gfid, bytes], OpenConflict] = field(init=False, factory=dict)
    """By afr, object, and the name in this object if it is a directory."""
    _new: dict[str, Untold] = field(init=False, factory=dict)
    """What is not told yet, by afr."""
    _nameless: dict[str, Untold] = field(init=False, factory=dict)
    """The same, while names are searched for it."""
    _troubles: set[tuple[str, str]] = field(init=False, factory=set)
    """The errors that were told, and have not ended yet."""
    _versions: Counter[str] = field(init=False, factory=Counter)
    """By afr, how many other versions of files there were when they were last counted."""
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
        """Take over the conflicts of a report, and forget those that it would name if they were left."""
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
        """A file that a person puts on a disk of a mirror goes to its other disks. But the cluster/unify above does not
        show it: only a person can say that it is no file that was deleted long ago."""
        for afr, items in healed.items():
            with suppress(OSError):  # the namespace has gone: `volgraph heal` finds them, too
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
        """Tell of other versions of files that heals have kept, if there are more than before. Without this, a person
        who only reads warnings would not hear that two disks had an edit of one file."""
        for afr in mirrors_up(self.graph):
            with suppress(OSError):  # a copy has gone: the next heal tells
                count = await versions_kept(afr)
                if count > self._versions[afr.name]:
                    command = self.spec.command("heal", "--versions")
                    text = f"{afr.name}: {versions_wait(count)}. To list them: {command}"
                    tell(logging.WARNING, text, "versions", mirror=afr.name, count=str(count), command=command)
                self._versions[afr.name] = count

    def tell_rest(self) -> None:
        """The volume is about to be closed: tell what is not told yet."""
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
        """An event for each group of copies: among thousands of files that a restored disk lacked, nobody would see the
        one that came back from it. A directory is left out if something in it was healed, too."""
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
        """Objects without a name are only counted: mostly, a program has removed them since."""
        names = list(dict.fromkeys(path_of(item) for item in items if item.path is not None))[:NAMED]
        count = len({item.gfid for item in items}) + unlisted
        what = ", ".join(names) or f"{count:,} object{'' if count == 1 else 's'}"
        more = f" and {count - len(names):,} more" if names and count > len(names) else ""
        text = f"{afr} has healed {what}{more}{f' on {copies}' if copies else ''}"
        facts = {"copies": copies, "count": str(count), "paths": "\n".join(map(visible, names))}
        tell(logging.INFO, text, "healed", mirror=afr, **facts)


def path_of(item: HealItem) -> str:
    return item.gfid.text if item.path is None else os.fsdecode(item.path)
