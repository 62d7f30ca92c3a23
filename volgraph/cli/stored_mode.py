"""Predicting from the roots of local bricks which mirrors will fall back to the blame rules. No brick is changed."""

from collections.abc import Iterator

from volgraph.graph import Graph, Xdata, host
from volgraph.graph.admin import LocalDisk, find
from volgraph.graph.graph import sites_of, written_nodes
from volgraph.graph.logs import best_effort, get_logger
from volgraph.translators.cluster.afr import Afr, Obstacle, Reason, obstacle_on, with_modes
from volgraph.translators.storage.strict.mode import MODE_KEY

from ..spec_checks import downgrade_warning
from ..text import spec_words
from .init_import import peek_root
from .init_local import has_files
from .tolerance import Stored

log = get_logger()


async def stored_obstacles(graph: Graph) -> Stored:
    """Examine each mirror that is strict by its spec. One is left out if its served or unreadable bricks decide."""
    found = dict[Afr, Obstacle | None]()
    for mirror in with_modes(written_nodes(graph.top)).values():
        if not (mirror.is_strict and host.IS_LINUX):
            continue
        roots, is_filled = dict[int, Xdata](), False
        for number, replica in enumerate(mirror.children):
            if (disk := find(replica, LocalDisk)) is not None:
                with best_effort(log):
                    is_filled |= has_files(disk.directory)
                    roots[number] = await peek_root(replica.name, disk.directory)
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
