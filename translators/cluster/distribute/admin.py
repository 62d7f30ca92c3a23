"""The part of a heal that the mirrors below a distribute cannot do.

Each mirror sees only its own entries. It cannot know that another mirror has a different file under the same name, or
that an empty file is a link to another mirror.
"""

import errno
import posixpath

from attrs import field, frozen

from volgraph.graph import Call, Entry, Gfid, Loc, Translator, children_first, host
from volgraph.graph.admin import Healable
from volgraph.graph.errors import ABSENT
from volgraph.graph.healing import HealItem, HealReport, HealRequest, NamedPath
from volgraph.graph.helpers import entries_of
from volgraph.graph.logs import best_effort, get_logger
from volgraph.graph.runtime.tasks import checkpoint
from volgraph.graph.status.diagnosis import retried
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
        changed = {parent: paths[parent] for parent in set(map(posixpath.dirname, paths)) if parent in paths}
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
            for entry in await self._entries(child, path, directory, report):
                count_entries()
                await checkpoint()
                if entry.iatt is not None and not entry.iatt.is_dir:
                    files.setdefault(entry.name, set()).add(entry.iatt.gfid)  # a link file has its target's gfid
                elif entry.iatt is not None and entry.name not in (b".", b".."):
                    below[posixpath.join(path, entry.name)] = entry.iatt.gfid
        for name in sorted(name for name, gfids in files.items() if len(gfids) > 1):
            fact = f"two children of {children.name} had different files named {host.fsdecode(name)}"
            try:
                kept = await children.tasks.start(settle_name(children, Loc(parent=directory, name=name)))
            except OSError as error:
                if error.errno != errno.EIO or not report.split_brain:  # a mirror's conflict must be resolved first
                    at, reason = NamedPath(posixpath.join(path, name)), f"{fact}: {error.strerror}"
                    report.failed.append(HealItem(min(files[name]), reason=reason, path=at))
                continue
            for gfid, new_name in kept.items():
                report.healed.append(HealItem(gfid, reason=fact, path=NamedPath(posixpath.join(path, new_name))))
        return below

    async def _entries(self, child: Translator, path: bytes, directory: Gfid, report: HealReport) -> list[Entry]:
        """List a directory on a child. If that fails, add it to the report, unless a mirror has done so."""
        try:
            return await retried(lambda: entries_of(child, self.children.own_call(), directory, attributes=True))
        except OSError as error:
            is_reported = any(item.gfid == directory for item in (*report.split_brain, *report.failed))
            if error.errno not in ABSENT and not is_reported:
                reason = f"{child.name} cannot list it: {error.strerror}"
                report.failed.append(HealItem(directory, reason=reason, path=NamedPath(path)))
            return []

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
    with best_effort(log):
        found = await replica.lookup(Call(xdata=OF_FILES), at)
        return linkto_of(found.xdata) if is_link(found.iatt, found.xdata) else ""
    return ""
