"""Batched revalidation of the files in a directory.

The kernel looks up each expired entry separately. When a thread scans a directory, as `git status` does, one `resolve`
also fetches the expired entries that it will probably ask for next. Like the entries of a listing, they expire
`--cache` seconds after they were fetched. Any change, notification or lock discards them all.
"""

from collections import OrderedDict
from itertools import islice

from attrs import define, field

from volgraph.graph import Call, Iatt, Translator
from volgraph.graph.features import PATHS_MAX, PathQuery, features_of, resolve, within_path_limits
from volgraph.graph.logs import best_effort, get_logger

from .inodes import Node, Nodes
from .nocto import Identity, identity_of

log = get_logger("mount")

PATH_WALK_SECONDS = 1.0
"""The time allowed between the kernel's check of a cached entry and its request for the object."""
SCAN_SECONDS = 1.0
"""The longest pause between two lookups of one scan, and the longest that a fetched entry waits for its lookup."""
PREFETCHED_MAX = 4096
SCANS_MAX = 256

type Scan = tuple[int, int, Identity]
"""The directory's node ID, and the ID and credentials of the thread."""


@define(eq=False)
class Prefetched:
    scan: Scan
    name: bytes
    requested_at: float
    iatt: Iatt | None = None
    """None until the reply arrives, and if it does not confirm the object that the kernel knows."""


@define(eq=False)
class Siblings:
    top: Translator
    nodes: Nodes
    cache: float
    _scans: dict[Scan, float] = field(init=False, factory=dict)
    """The time of each scan's last lookup."""
    _prefetched: OrderedDict[Node, Prefetched] = field(init=False, factory=OrderedDict)
    """The oldest come first."""

    async def revalidate(self, call: Call, parent: Node, name: bytes, now: float) -> tuple[Iatt, float] | None:
        """Return the attributes of a known file and the time of their request, or None if it needs a lookup.

        Each result is used once, so the lookup that the kernel repeats after ESTALE reaches the volume.
        """
        node = parent.files.get(name) if parent.files else None
        if node is None or not self.cache or not _is_due(node, now):
            return None
        scan, oldest = (parent.number, call.pid, identity_of(call)), now - min(self.cache, SCAN_SECONDS)
        while self._prefetched and next(iter(self._prefetched.values())).requested_at <= oldest:
            self._prefetched.popitem(last=False)
        is_scanning = self._scans.get(scan, oldest) > oldest
        if len(self._scans) >= SCANS_MAX:
            self._scans.clear()
        self._scans[scan] = now
        if is_scanning and node not in self._prefetched and len(self._prefetched) < PREFETCHED_MAX:
            await self._prefetch(call, scan, parent, name, now)
        entry = self._prefetched.pop(node, None)
        if entry is None or entry.iatt is None or (entry.scan, entry.name) != (scan, name):
            return None
        return entry.iatt, entry.requested_at

    async def _prefetch(self, call: Call, scan: Scan, parent: Node, name: bytes, now: float) -> None:
        """Fetch an entry and its least recently used siblings, if the volume can do so in one message."""
        above, files = self.nodes.path(parent, b""), parent.files
        if above is None or not files or not features_of(self.top).batched_resolve:
            return
        batch: dict[Node, Prefetched] = {}
        for each in (name, *islice(files, PATHS_MAX - 1)):
            node = files[each] = files.pop(each)  # the next batch starts with other names
            if _is_due(node, now) and node not in self._prefetched and within_path_limits(above + each):
                batch.setdefault(node, Prefetched(scan, each, now))
        if len(batch) < 2:
            return
        self._prefetched.update(batch)  # before the request, so that a concurrent change discards its results
        queries = [PathQuery(parent.gfid, above + entry.name) for entry in batch.values()]
        with best_effort(log):
            for (node, entry), iatt in zip(batch.items(), await resolve(self.top, call, queries), strict=True):
                if iatt is not None and iatt.gfid == node.gfid:
                    entry.iatt = iatt

    def drop(self, node: Node) -> None:
        self._prefetched.pop(node, None)

    def clear(self) -> None:
        """Discard all results and end all scans. A process that changes each file thus fetches no batch."""
        self._prefetched.clear()
        self._scans.clear()


def _is_due(node: Node, now: float) -> bool:
    """Return whether a file's entry has merely expired: it is not open, and no other client is known to change it."""
    return 0 < node.named_until <= now + PATH_WALK_SECONDS and not node.opened
