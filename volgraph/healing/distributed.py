"""Heal steps for `cluster/distribute`.

Each mirror below a distribute sees only its own entries. It cannot know that another mirror has a different file under
the same name, or that an empty file is a link to another mirror.
"""

from __future__ import annotations

import errno
import os
from contextlib import suppress
from typing import TYPE_CHECKING

import anyio.lowlevel

from volgraph.graph import Call, Gfid, Graph, Loc, Translator, children_first
from volgraph.graph.whole_listing import entries_of

from ..errors import StrPath
from ..paths import as_bytes, components
from .copies import gfid_on_a_copy

if TYPE_CHECKING:
    from volgraph.translators.cluster.afr import HealReport
    from volgraph.translators.cluster.distribute.children import Children


async def keep_hidden_files(graph: Graph, report: HealReport, verified: StrPath | None) -> None:
    """Where children have different files under one name, rename the hidden ones and add them to the report.

    Only the directories in which the report has healed an entry are scanned, plus the whole tree below `verified`.
    """
    from volgraph.translators.cluster.distribute import Distribute

    nodes = [node for node in graph.find(Distribute) if len(node.children) > 1 and not node.dht.away]
    if not nodes:
        return
    paths = {bytes(item.path): item.gfid for item in report.healed if item.path is not None}
    changed = {above: paths[above] for above in {os.path.dirname(path) for path in paths} if above in paths}
    whole = dict[bytes, Gfid]()
    if verified is not None:
        with suppress(FileNotFoundError):
            whole[b"/" + b"/".join(components(as_bytes(verified)))] = await gfid_on_a_copy(graph, verified)
    for node in nodes:
        todo = list(whole.items())
        while todo:
            await anyio.lowlevel.checkpoint()  # yield to other tasks, since bricks may reply synchronously
            todo += (await _look_through(node.dht, *todo.pop(), report)).items()
        for path, directory in changed.items() if b"/" not in whole else ():
            await _look_through(node.dht, path, directory, report)


async def _look_through(children: Children, path: bytes, directory: Gfid, report: HealReport) -> dict[bytes, Gfid]:
    """Settle the duplicate names in one directory. Return its subdirectories by path."""
    from volgraph.translators.cluster.afr.healing.report import HealItem, NamedPath
    from volgraph.translators.cluster.distribute.hidden_files import settle_name

    below, files = dict[bytes, Gfid](), dict[bytes, set[Gfid]]()
    for child in children.all:
        with suppress(OSError):  # the mirror has already reported what it cannot list
            for entry in await entries_of(child, children.own_call(), directory, attributes=True):
                if entry.iatt is not None and not entry.iatt.is_dir:
                    files.setdefault(entry.name, set()).add(entry.iatt.gfid)
                elif entry.iatt is not None and entry.name not in (b".", b".."):
                    below[os.path.join(path, entry.name)] = entry.iatt.gfid
    for name in sorted(name for name, gfids in files.items() if len(gfids) > 1):  # a link file has its target's gfid
        try:
            kept = await children.tasks.start(settle_name(children, Loc(parent=directory, name=name)))
        except OSError as error:
            if error.errno != errno.EIO:  # EIO: the mirror has reported a conflict, which must be resolved first
                why = f"two parts of {children.name} have different files of this name: {error.strerror}"
                report.failed.append(HealItem(min(files[name]), reason=why, path=NamedPath(os.path.join(path, name))))
            continue
        why = f"two parts of {children.name} had different files called {os.fsdecode(name)}"
        report.healed += [HealItem(gfid, reason=why, path=NamedPath(os.path.join(path, kept[gfid]))) for gfid in kept]
    return below


async def name_link_files(graph: Graph, report: HealReport) -> None:
    """Label each conflict version that is a link file with its target, so it does not look like an empty file."""
    from volgraph.translators.cluster.distribute import Distribute

    below = {each.name: each for node in graph.find(Distribute) for each in children_first(node)}
    for item in report.split_brain:
        for conflict in item.conflicts:
            at = Loc(parent=item.gfid, name=conflict.name) if conflict.name else Loc(item.gfid)
            for version in conflict.versions:
                if not version.size and version.copy in below and (place := await leads_to(below[version.copy], at)):
                    version.kind = f"file on {place}"


async def leads_to(copy: Translator, at: Loc) -> str:
    """Return the distribute child that a link file points to, or "" if this replica has no link file there."""
    from volgraph.translators.cluster.distribute.children import OF_FILES
    from volgraph.translators.cluster.distribute.link_files import is_link, linkto_of

    with suppress(OSError):
        found = await copy.lookup(Call(xdata=OF_FILES), at)
        return linkto_of(found.xdata) if is_link(found.iatt, found.xdata) else ""
    return ""
