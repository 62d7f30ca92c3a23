"""Selection of the files that can be healed in batches, and of what each needs.

These are small files of which some copies have missed changes and the others none. Everything else goes through
`heal_object`, including in-doubt changes, mutual blame, file capabilities and holes.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from typing import Any

from volgraph.graph import Buffer, Iatt, NewAttributes
from volgraph.graph.keys import CONTENT_KEY
from volgraph.graph.lazy_attrs import frozen

from ..changelog import Kind
from ..verdict import conflict, later_than_accusers
from .comparing import xattrs_to_share
from .contents import PROGRAM_BITS
from .examining import may_hide_an_edit
from .healing import Healing, lacking
from .keeping import CAPABILITY

BYTES_MAX = 64 << 10
"""Larger files are healed individually."""
PAGE = 4096
"""No file system creates a smaller hole."""


@frozen
class Need:
    """What the `sinks` of a file need from its `sources`."""

    sources: frozenset[int]
    sinks: frozenset[int]
    data: Buffer | None
    """The contents of the file, or None if the sinks missed only metadata changes."""
    to_write: frozenset[int]
    """The sinks whose contents differ from `data`."""
    attributes: NewAttributes
    xattrs: Mapping[int, Mapping[str, bytes]]
    """By sink, the xattrs that it lacks or has with a different value."""
    unsaid: Mapping[int, frozenset[int]]
    """By sink, the arbiters of the file that it does not record yet."""


def need_of(healing: Healing) -> Need | None:
    """Return what a file needs, or None if it must be healed individually.

    Its copies must have been looked up with `CONTENT_KEY`.
    """
    copies, sinks = healing.copies, frozenset(lacking(healing.copies))
    if not _are_simply_behind(healing, sinks) or may_hide_an_edit(healing) or later_than_accusers(copies):
        return None
    sources = frozenset(copies) - sinks
    stand_ins, *others = {copies[source].record.stand_ins for source in sources}
    if others or not sources - stand_ins or any(copies[sink].record.stand_ins - stand_ins for sink in sinks):
        return None
    missed = {_kinds_missed(healing, sources, sink) for sink in sinks}
    source, kinds = min(sources - stand_ins), missed.pop()
    incomplete = any(any(copies[sink].record.incomplete) for sink in sinks)
    if missed or Kind.ENTRY in kinds or (incomplete and Kind.DATA not in kinds):
        return None
    iatt, data = copies[source].iatt, None
    if Kind.DATA in kinds:
        data = healing.xattrs[source].get(CONTENT_KEY, b"")
        if len(data) != iatt.size or may_have_holes(iatt, data):
            return None
    attributes = NewAttributes(atime_ns=iatt.atime_ns, mtime_ns=iatt.mtime_ns)
    xattrs = dict[int, Mapping[str, bytes]]()
    for sink in sinks if Kind.METADATA in kinds else ():
        had = copies[sink].iatt
        if (had.mode, had.uid, had.gid) != (iatt.mode, iatt.uid, iatt.gid):
            attributes.mode, attributes.uid, attributes.gid = iatt.mode & 0o7777, iatt.uid, iatt.gid
        wanted, present = xattrs_to_share(healing.afr.copies.keys, healing.xattrs[source], healing.xattrs[sink])
        if not present.keys() <= wanted.keys():
            return None
        xattrs[sink] = {name: value for name, value in wanted.items() if present.get(name) != value}
    to_write = frozenset(sink for sink in sinks - stand_ins if data is not None and not _holds(healing, sink, data))
    unsaid = {sink: stand_ins - copies[sink].record.stand_ins for sink in sinks}
    return Need(sources, sinks, data, to_write, attributes, xattrs, unsaid)


def need_of_missing(healing: Healing, sinks: frozenset[int]) -> Need | None:
    """Return what the `sinks` that lack a file need, or None if it must be created individually.

    All other copies must have been looked up with `CONTENT_KEY`.
    """
    copies = healing.copies
    if healing.compares or copies.keys() | sinks != set(range(len(healing.afr.children))) or copies.keys() & sinks:
        return None
    if conflict([copy.iatt for copy in copies.values()]) or _is_special(healing):
        return None
    if lacking(copies) - sinks or any(any(copy.record.dirty) for copy in copies.values()):
        return None
    source = min(copies)
    iatt, data = copies[source].iatt, healing.xattrs[source].get(CONTENT_KEY, b"")
    xattrs, _ = xattrs_to_share(healing.afr.copies.keys, healing.xattrs[source], {})
    only_users = all(name.startswith("user.") for name in xattrs)
    plain = iatt.is_file and iatt.nlink == 1 and not iatt.mode & PROGRAM_BITS and only_users
    if not plain or len(data) != iatt.size or may_have_holes(iatt, data):
        return None
    attributes = NewAttributes(None, iatt.uid, iatt.gid, None, iatt.atime_ns, iatt.mtime_ns)
    return Need(frozenset(copies), sinks, data, sinks, attributes, dict.fromkeys(sinks, xattrs), {})


def _kinds_missed(healing: Healing, sources: Collection[int], sink: int) -> tuple[Kind, ...]:
    blame = [healing.copies[source].record.pending[sink] for source in sources]
    return tuple(kind for kind in Kind if any(counters[kind] for counters in blame))


def _are_simply_behind(healing: Healing, sinks: frozenset[int]) -> bool:
    """Return whether this is a file of which the `sinks` have missed changes and all other copies none."""
    copies = healing.copies
    if healing.compares or not sinks or len(copies) < len(healing.afr.children) or not copies.keys() > sinks:
        return False
    iatts = [copy.iatt for copy in copies.values()]
    if not iatts[0].is_file or conflict(iatts):
        return False
    if _is_special(healing):
        return False
    # A sink may be dirty from a change that it missed. The sources determine the outcome.
    if any(copies[sink].record.accuses if sink in sinks else any(copies[sink].record.dirty) for sink in copies):
        return False
    return not any(copies[sink].iatt.mode & PROGRAM_BITS for sink in sinks)


def _is_special(healing: Healing) -> bool:
    """Return whether a copy has xattrs that require an individual heal."""
    special = {CAPABILITY, *healing.afr.copies.keys.moved}
    return not all(map(special.isdisjoint, healing.xattrs.values()))


def _holds(healing: Healing, child: int, data: Buffer) -> bool:
    """Return whether a copy's contents equal `data`."""
    there: Any = healing.xattrs[child].get(CONTENT_KEY, b"")
    return healing.copies[child].iatt.size == len(data) and bytes(there) == bytes(data)


def may_have_holes(iatt: Iatt, data: Buffer) -> bool:
    return iatt.blocks * 512 < iatt.size and any(not any(data[at : at + PAGE]) for at in range(0, len(data), PAGE))
