"""Predicting from the roots of local bricks which mirrors will fall back to the blame rules. No brick is changed."""

import os
from collections.abc import Iterator

from volgraph.graph import ROOT_LOC, Graph, Translator, Xdata, host
from volgraph.graph.admin import STATE_DIRECTORY
from volgraph.graph.graph import sites_of, written_nodes
from volgraph.graph.logs import best_effort, get_logger
from volgraph.translators import Memory, Posix
from volgraph.translators.cluster.afr import Afr, Obstacle, Reason, mirror_labels, obstacle_on
from volgraph.translators.storage.strict_mode import MODE_KEY, endpoint_of

from ..admin.dry_run import as_dry_run
from ..spec_checks import downgrade_warning
from ..text import spec_words
from .init_import import ALL_XATTRS
from .init_local import has_files
from .tolerance import Stored

log = get_logger()


async def stored_obstacles(graph: Graph) -> Stored:
    """Examine each mirror that is strict by its spec. One is left out if its served or unreadable bricks decide."""
    found = dict[Afr, Obstacle | None]()
    for mirror in written_nodes(graph.top):
        if not (isinstance(mirror, Afr) and mirror.is_strict and host.IS_LINUX):
            continue
        roots, is_filled = dict[int, Xdata](), False
        for number, replica in enumerate(mirror.children):
            if isinstance(brick := endpoint_of(replica), Posix):
                with best_effort(log):
                    is_filled |= has_files(brick.directory)
                    roots[number] = await _root_xattrs(brick)
            elif isinstance(brick, Memory):
                roots[number] = {}
        if obstacle := obstacle_on(mirror, roots):
            found[mirror] = obstacle
        elif len(roots) == len(mirror.children):
            is_marked = any(MODE_KEY in root for root in roots.values())
            found[mirror] = Obstacle(Reason.FILES) if is_filled and not is_marked else None
    return found


def stored_warnings(graph: Graph, stored: Stored, name: str) -> Iterator[str]:
    """Yield a warning for each mirror that its bricks overrule. A tree stands for its sites."""
    sites = {site for mirror in stored for site in sites_of(mirror)}
    for mirror, obstacle in stored.items():
        if obstacle is not None and mirror not in sites:
            yield downgrade_warning(mirror, obstacle, spec_words(graph, name))


async def _root_xattrs(brick: Posix) -> Xdata:
    """Read a root. Only a sidecar database needs a dry run, which raises EBUSY while the brick is in use."""
    directory = brick.directory
    if not os.path.isdir(os.path.join(directory, STATE_DIRECTORY)):
        return {}
    with best_effort(log):  # the file system may have no xattrs
        xattrs = {key: os.getxattr(directory, key) for key in os.listxattr(directory)}
        if mirror_labels(xattrs):
            return xattrs
    node: Translator = Posix(brick.name, directory=directory)
    async with as_dry_run(Graph(node)):
        return (await node.lookup(ALL_XATTRS, ROOT_LOC)).xdata or {}
