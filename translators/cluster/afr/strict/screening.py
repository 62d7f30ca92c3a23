"""Finding the small objects that a scrub has nothing to do for, without a lock (rule 74).

A screening stores nothing, and only ever concludes that an object is healthy. After any difference, doubt or error, the
ordinary scrub compares the object again under its lock.
"""

from collections.abc import Collection, Iterable
from itertools import batched, combinations

from volgraph.graph import Entries, Fd, Gfid
from volgraph.graph.features import LISTING_BYTES, FopRequest
from volgraph.graph.xdata import CONTENT_KEY

from ..mirror.heal.compare import TRANSLATOR_XATTRS
from ..mirror.heal.throttle import OBJECT_BYTES
from ..mirror.replica_set import ReplicaSet
from . import rules
from .batches import FILE_BYTES_MAX, INLINE_BYTES_MAX, File, Message, Rounds
from .copying import have_same_attributes
from .holds import SMALL_DIRECTORY_BYTES, copies_in, pending_changes

READS_IN_FLIGHT = 16
"""The number of objects whose data or entries are read together."""


class Screening(Rounds):
    """One comparison of some objects on all replicas. `_files` has those that may still be healthy, of any type."""

    def __init__(self, afr: ReplicaSet, gfids: Iterable[Gfid], size_max: float) -> None:
        assert afr.replicas.all_online, "rule 74: every replica is compared"
        super().__init__(afr, gfids)
        self._size_max = int(min(size_max, FILE_BYTES_MAX))
        self.bytes = 0
        """The work, as a `Throttle` counts it."""

    async def run(self) -> set[Gfid]:
        """Rule 74: return the objects whose copies are all current and equal. Raise an error if a replica is lost."""
        await self._look_up(min(INLINE_BYTES_MAX, self._size_max))
        self._keep([gfid for gfid, file in self._files.items() if self._looks_healthy(file)])
        self.bytes = sum(max(file.size, OBJECT_BYTES) for file in self._files.values())
        unread = [file for file in self._files.values() if not _has_equal_inline_contents(file)]
        for files in batched(unread, READS_IN_FLIGHT):
            await self._compare_contents(files)
        racy = {gfid for gfid, file in self._files.items() if self._may_hide_difference(file)}
        healthy = self._files.keys() - racy
        return healthy | await self._unchanged(racy)

    def _looks_healthy(self, file: File) -> bool:
        """Return whether the lookups show a small object, with nothing to repair or report."""
        afr, images = self._afr, file.images.values()
        if not file.is_plain or rules.current(copies_in(file.seen)) != set(self.replicas):
            return False
        if any(pending_changes(afr, seen, self.replicas) for seen in file.seen.values()):
            return False
        if len({image.iatt.size for image in images if image.iatt.is_file}) > 1:
            return False
        size_max = SMALL_DIRECTORY_BYTES if _is_dir(file) else self._size_max
        is_small = all(image.iatt.size <= size_max for image in images)
        return is_small and all(have_same_attributes(afr, *pair) for pair in combinations(images, 2))

    async def _compare_contents(self, files: Collection[File]) -> None:
        """Keep these objects only if all replicas have the same checksum, or the same complete listing."""
        messages = [Message(file, replica, self._read(file)) for file in files for replica in self.replicas]
        first = dict[File, object]()
        for (file, _, _), reply in await self._round(messages):
            contents = _entries(reply) if _is_dir(file) else bytes(reply.strong)
            if contents is None or contents != first.setdefault(file, contents):
                self._files.pop(file.gfid, None)

    def _read(self, file: File) -> FopRequest:
        if _is_dir(file):
            return "readdirp", (self._call, Fd(file.gfid, is_dir=True), LISTING_BYTES, 0)
        return "rchecksum", (self._call, Fd(file.gfid), 0, file.size)

    def _may_hide_difference(self, file: File) -> bool:
        """Rule 74: return whether a change between two replies could make copies look equal that still differ.

        Contents that came with the lookups are of one term, in which a write or a new attribute leaves all copies equal
        in what it changes. An addition to the counters of a translator above does not. Contents that were read later
        may also follow a rename, or heals that have moved the damage to another replica.
        """
        owned = self._afr.replicas.keys.owned
        keys = {key for seen in file.seen.values() for key in seen.xdata}
        has_counters = any(key.startswith(TRANSLATOR_XATTRS) and not owned(key) for key in keys)
        return has_counters or not _has_equal_inline_contents(file)

    async def _unchanged(self, gfids: Collection[Gfid]) -> set[Gfid]:
        """Look these objects up again, and return those of which no copy has changed since the first lookup."""
        before = {gfid: _versions(self._files[gfid]) for gfid in gfids}
        self._keep(sorted(gfids))
        await self._look_up(min(INLINE_BYTES_MAX, self._size_max))
        return {gfid for gfid, file in self._files.items() if _versions(file) == before[gfid]}


def _is_dir(file: File) -> bool:
    return file.images[file.source].iatt.is_dir


def _has_equal_inline_contents(file: File) -> bool:
    """Return whether the lookups have compared all data or entries. A read stops short before a bad sector."""
    if not file.images[file.source].iatt.is_file:
        return not _is_dir(file)
    first, *others = (seen.xdata.get(CONTENT_KEY, b"") for seen in file.seen.values())
    return len(first) == file.size and all(each == first for each in others)


def _entries(page: Entries) -> dict[bytes, Gfid] | None:
    """Return the entries of a directory, or None if there are more, or one is unusable or was added out of band."""
    entries = {entry.name: entry.iatt.gfid for entry in page.entries if entry.iatt is not None}
    return entries if page.end and len(entries) == len(page.entries) else None


def _versions(file: File) -> dict[int, object]:
    return {each: (seen.iatt.mtime_ns, seen.iatt.ctime_ns, seen.xdata) for each, seen in file.seen.items()}
