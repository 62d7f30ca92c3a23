"""Naming: which of the mirrors stored on the roots a spec means. Nothing here does I/O.

Lock domains and changelog keys contain the names of a mirror and its replicas. Two clients with different names would
neither exclude each other nor see each other's blame. A spec whose mirror name is on no root adopts the stored ones.

A root may also carry the identity of a mirror above, and the disk may be from another volume. One root alone does not
show that, so a stored mirror is adopted only with `Support`.
"""

from collections.abc import Collection, Mapping, Sequence
from itertools import combinations
from typing import NamedTuple

from attrs import frozen

from volgraph.graph import Xdata
from volgraph.translators.storage.changelog import AFR_PREFIX
from volgraph.translators.storage.strict.mode import ModeMarker

from .. import superblock
from ..superblock import NO_ID, Identity, Superblock

type Roots = Mapping[int, Xdata]
"""The xattrs of the root of each child that has replied."""


@frozen
class Names:
    """The names under which a client uses its bricks."""

    mirror: str
    pending: tuple[str, ...]
    """The pending key of each child of the spec."""
    order: tuple[int, ...]
    """See `Replicas.order`."""

    @classmethod
    def of_spec(cls, mirror: str, pending: Sequence[str]) -> Names:
        return cls(mirror, tuple(pending), tuple(range(len(pending))))

    @property
    def replicas(self) -> list[str]:
        return [key.removeprefix(AFR_PREFIX) for key in self.pending]


@frozen
class Ambiguity:
    """The roots have been used by mirrors, and do not show which of them the spec means, if any."""

    candidates: tuple[Names, ...]
    may_be_new: bool
    """Whether no two of the disks are known to be replicas of each other."""


class Support(NamedTuple):
    """The evidence that a stored mirror consists of a spec's children, strongest first."""

    has_peers: bool
    """Two of the children list each other as replicas."""
    is_marked: bool
    """A mode marker names it. Only a mirror of bricks stores one."""
    is_unfinished: bool
    """Its first use has begun, with as many replicas as the spec has."""
    has_same_replicas: bool
    """The spec has its replica names, apart from added or omitted ones. This counts only without `has_peers`."""


class Disk(NamedTuple):
    """One root's records of one mirror."""

    identity: Identity
    root: Superblock

    def is_peer_of(self, other: Disk) -> bool:
        one, two = self.identity, other.identity
        return one.own != two.own and one.own in two.everyone and two.own in one.everyone

    @property
    def key(self) -> str | None:
        """Its own pending key. The first release stored none, and a disk without a UUID is the first replica."""
        own, ids, members = self.identity.own, self.identity.everyone, self.root.members
        return members[ids.index(own) if own in ids else 0] if len(members) == len(ids) else None


@frozen
class StoredMirror:
    name: str
    disks: Mapping[int, Disk]
    is_marked: bool

    @property
    def has_peers(self) -> bool:
        return any(one.is_peer_of(other) for one, other in combinations(self.disks.values(), 2))

    @property
    def is_above(self) -> bool:
        """Whether it has given all children the same UUID, because together they are one of its replicas."""
        ids = [disk.identity.own for disk in self.disks.values()]
        return len(ids) > 1 and len(set(ids)) == 1 and not self.is_marked

    @property
    def absent_replicas(self) -> list[str]:
        """The names of its replicas whose disks are not among the roots. The first release stored only UUIDs."""
        identity, root = max(self.disks.values(), key=self._authority)
        present = {NO_ID, *(disk.identity.own for disk in self.disks.values())}
        keys = dict(zip(identity.everyone, root.members, strict=False))
        return [keys.get(id_, id_.hex()).removeprefix(AFR_PREFIX) for id_ in identity.everyone if id_ not in present]

    def support(self, spec: Names) -> Support:
        disks, ours = self.disks.values(), set(spec.pending)
        lists = [set(disk.root.members) for disk in disks if disk.root.members]
        return Support(
            self.has_peers,
            self.is_marked,
            any(disk.identity.own == NO_ID and len(disk.identity.everyone) == len(ours) for disk in disks),
            not self.has_peers and any(ours <= theirs or theirs <= ours for theirs in lists),
        )

    def names_for(self, spec: Names) -> Names:
        """Match the children of a spec to the replicas: by their disks, or else by name, or else in order."""
        disks = sorted(self.disks.items(), key=lambda item: self._authority(item[1]), reverse=True)
        root = disks[0][1].root if disks else Superblock()
        by_disk = [(child, disk.key) for child, disk in disks if _are_related(disk, disks[0][1])]
        by_name = [(child, key) for child, key in enumerate(spec.pending) if key in root.members]
        in_order = [(child, key) for child in spec.order for key in root.members]
        # A replica that the spec adds keeps its name, unless another disk has that.
        added = [(child, key + "+" * count) for count in spec.order for child, key in enumerate(spec.pending)]
        pending = _assign([*by_disk, *by_name, *in_order, *added])
        return Names(self.name, pending, _order_of(pending, root))

    def _authority(self, disk: Disk) -> tuple[int, int]:
        """Rank the disks, since the lists on a removed or replaced one are out of date."""
        return sum(map(disk.is_peer_of, self.disks.values())), max(disk.root.generations.values(), default=0)


def _are_related(one: Disk, other: Disk) -> bool:
    return not set(one.identity.everyone).isdisjoint(other.identity.everyone)


def _assign(offers: Sequence[tuple[int, str | None]]) -> tuple[str, ...]:
    """Give each child the first key that it is offered and that no other child has."""
    keys = dict[int, str]()
    for child, key in offers:
        if key is not None and key not in keys.values():
            keys.setdefault(child, key)
    return tuple(keys[child] for child in sorted(keys))


def _order_of(pending: Sequence[str], root: Superblock) -> tuple[int, ...]:
    """Return the children in the stored order. With `replicate`, that is the one which last chose the arbiters."""
    ranked = [*root.replica_rules, *root.members, *pending]
    return tuple(sorted(range(len(pending)), key=lambda child: ranked.index(pending[child])))


def stored_mirrors(roots: Roots) -> list[StoredMirror]:
    """Return the mirrors that have a well-formed identity or a mode marker on any root."""
    marked = {marker.mirror for marker in map(ModeMarker.read, roots.values()) if marker and marker.mirror}
    found: dict[str, dict[int, Disk]] = {name: {} for name in marked}
    for child, xattrs in sorted(roots.items()):
        for name, identity in superblock.identities(xattrs).items():
            if identity.everyone and identity.own in (NO_ID, *identity.everyone):
                found.setdefault(name, {})[child] = Disk(identity, superblock.decode(name, xattrs))
    return [StoredMirror(name, found[name], name in marked) for name in sorted(found)]


def choose_names(spec: Names, roots: Roots, above: Collection[str] = ()) -> Names | Ambiguity:
    """Return the names to use. `above` holds those of the mirrors above in the same graph, which cannot be shared."""
    if any(xattrs.get(superblock.IDENTITY.key(spec.mirror)) for xattrs in roots.values()):
        return spec
    mirrors = [each for each in stored_mirrors(roots) if each.has_peers or not (each.is_above or each.name in above)]
    if not mirrors:
        return spec
    support = max(each.support(spec) for each in mirrors)
    best = tuple(each.names_for(spec) for each in mirrors if each.support(spec) == support)
    is_supported = any(support) or len(spec.pending) == 1  # an only child has no peer to wait for
    if is_supported and len(best) == 1 and best[0].mirror not in above:
        return best[0]
    return Ambiguity(best, may_be_new=not support.has_peers)
