"""The part of a heal that the mirrors below a distribute cannot do.

Each mirror sees only its own entries. It cannot know that another mirror has a different file under the same name, or
that an empty file is a link to another mirror.
"""

from __future__ import annotations

import errno
import os

from volgraph.graph import Call, Gfid, Loc, Translator, children_first
from volgraph.graph._attrs import field, frozen
from volgraph.graph.admin import Healable
from volgraph.graph.healing import HealItem, HealReport, HealRequest, NamedPath
from volgraph.graph.helpers import entries_of
from volgraph.graph.logs import get_logger, ignoring
from volgraph.graph.runtime.tasks import checkpoint
from volgraph.graph.walk import WalkCounter, count_entries

from .layout import is_link, linkto_of
from .lookup import settle_name
from .members import OF_FILES, Children

log = get_logger("distribute")


@frozen
class DistributeAdmin(Healable):
    """Implements `Healable` for one distribute. It has no backlog: a lookup heals the directory that it finds."""

    children: Children
    _walks: WalkCounter = field(init=False, factory=WalkCounter)

    is_mirror = False

    async def pending(self) -> HealReport:
        return HealReport()

    async def heal(self, request: HealRequest) -> HealReport:
        return HealReport()

    def scanned(self) -> int:
        return self._walks.scanned

    async def finish(self, report: HealReport, verified: tuple[bytes, Gfid] | None) -> None:
        """Where children have different files under one name, rename the hidden ones and add them to the report.

        Only the directories in which the report has healed an entry are scanned, plus the whole `verified` tree.
        """
        if len(self.children.all) == 1 or self.children.offline:
            return
        paths = {bytes(item.path): item.gfid for item in report.healed if item.path is not None}
        changed = {parent: paths[parent] for parent in set(map(os.path.dirname, paths)) if parent in paths}
        todo = [] if verified is None else [verified]
        with self._walks.counting():
            while todo:
                todo += (await self._settle_duplicates(*todo.pop(), report)).items()
            if verified is None or verified[0] != b"/":
                for path, directory in changed.items():
                    await self._settle_duplicates(path, directory, report)

    async def _settle_duplicates(self, path: bytes, directory: Gfid, report: HealReport) -> dict[bytes, Gfid]:
        """Settle the duplicate names in one directory. Return its subdirectories by path."""
        children, below, files = self.children, dict[bytes, Gfid](), dict[bytes, set[Gfid]]()
        for child in children.all:
            with ignoring(log):  # the mirror has already reported what it cannot list
                for entry in await entries_of(child, children.own_call(), directory, attributes=True):
                    count_entries()
                    await checkpoint()
                    if entry.iatt is not None and not entry.iatt.is_dir:
                        files.setdefault(entry.name, set()).add(entry.iatt.gfid)  # a link file has its target's gfid
                    elif entry.iatt is not None and entry.name not in (b".", b".."):
                        below[os.path.join(path, entry.name)] = entry.iatt.gfid
        for name in sorted(name for name, gfids in files.items() if len(gfids) > 1):
            fact = f"two children of {children.name} had different files named {os.fsdecode(name)}"
            try:
                kept = await children.tasks.start(settle_name(children, Loc(parent=directory, name=name)))
            except OSError as error:
                if error.errno != errno.EIO:  # EIO: the mirror has reported a conflict, which must be resolved first
                    at, reason = NamedPath(os.path.join(path, name)), f"{fact}: {error.strerror}"
                    report.failed.append(HealItem(min(files[name]), reason=reason, path=at))
                continue
            for gfid, new_name in kept.items():
                report.healed.append(HealItem(gfid, reason=fact, path=NamedPath(os.path.join(path, new_name))))
        return below

    async def annotate(self, report: HealReport) -> None:
        """Label each conflict version that is a link file with its target, so it does not look like an empty file."""
        below = {node.name: node for node in children_first(self.children.node)}
        for item in report.split_brain:
            for conflict in item.conflicts:
                at = Loc(parent=item.gfid, name=conflict.name) if conflict.name else Loc(item.gfid)
                for version in conflict.versions:
                    if not version.size and version.copy in below:
                        target = await link_file_target(below[version.copy], at)
                        version.kind = f"file on {target}" if target else version.kind


async def link_file_target(replica: Translator, at: Loc) -> str:
    """Return the child that a link file points to, or "" if this brick or replica has no link file there."""
    with ignoring(log):
        found = await replica.lookup(Call(xdata=OF_FILES), at)
        return linkto_of(found.xdata) if is_link(found.iatt, found.xdata) else ""
    return ""
