"""A warning for a newly initialised mirror, since the disks of an existing one may just be unmounted."""

from __future__ import annotations

import sys
from contextlib import suppress

from volgraph.graph import ROOT_GFID, Call, Graph, copies_below
from volgraph.volspec.errors import printable


async def warn_if_new(graph: Graph, spec: str) -> None:
    """Warn if a new mirror was started and is empty. If it has files, the directories in use are evidently there."""
    if all(node.type_name != "cluster/afr" for node in graph.nodes):
        return
    from volgraph.graph.whole_listing import NO_FILES
    from volgraph.translators.cluster.afr import Afr
    from volgraph.translators.cluster.afr.reads.listing import entries_of

    if not any(afr.known.began_new for afr in graph.find(Afr)):
        return
    names = set[bytes]()  # read the replicas directly: the volume does not list files added out of band yet
    for copy in copies_below(graph.top):
        with suppress(OSError):
            names |= {entry.name for entry in await entries_of(copy, Call(), ROOT_GFID)}
    if names <= NO_FILES:
        print(
            printable(f"volgraph: {spec}: a new mirror begins: if yours is not new, mount its disks first"),
            file=sys.stderr,
        )
