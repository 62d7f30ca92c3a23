"""Read replica selection: which of several good copies serves a read."""

from __future__ import annotations

from collections.abc import Collection, Sequence
from enum import IntEnum
from typing import TYPE_CHECKING

from volgraph.graph import NULL_GFID, Gfid, Translator, children_first
from volgraph.graph.lazy_attrs import define, field

if TYPE_CHECKING:
    from ..settings import AfrSettings


class HashMode(IntEnum):
    """The values of GlusterFS's option `read-hash-mode`."""

    FIRST = 0
    BY_GFID = 1
    """All clients read the same replica, so a file is cached on only one brick."""
    BY_GFID_AND_CLIENT = 2
    FEWEST_READS = 3


def used_by_others(children: Sequence[Translator]) -> frozenset[int]:
    """Return the shared children: those whose files other clients change without going through this afr."""
    return frozenset(n for n, top in enumerate(children) if any(node.has_other_users for node in children_first(top)))


@define(eq=False)
class ReadChoice:
    """Chooses among good copies.

    The child `preferred` is read if its copy is good. It is the one named by the option `read-subvolume`, or else a
    shared child. Otherwise `mode` chooses among the local children in `near`, or among all if none of those has a good
    copy. An arbiter is never in `near`, since its listings would lack the file sizes.
    """

    preferred: int | None
    near: frozenset[int]
    mode: HashMode
    children: int
    shared: frozenset[int] = frozenset()
    """The children that are shared with other clients (see `used_by_others`)."""
    under_way: list[int] = field(init=False)
    """The number of outstanding reads on each child."""
    _hashed: bool = field(init=False)
    _salt: int = field(init=False, default=0)

    def __attrs_post_init__(self) -> None:
        self.under_way = [0] * self.children
        self._hashed = self.mode in (HashMode.BY_GFID, HashMode.BY_GFID_AND_CLIENT)

    def know_client(self, number: int) -> None:
        """Set the number that distinguishes this client from others, for `BY_GFID_AND_CLIENT`."""
        if self.mode is HashMode.BY_GFID_AND_CLIENT:
            self._salt = number

    @classmethod
    def asked_of(cls, afr: AfrSettings) -> ReadChoice:
        """Build the choice from an afr's options. A child is near if nothing below it is in another process."""
        names = [child.name for child in afr.children]
        shared = used_by_others(afr.children)  # the other replicas may lack what was written there
        preferred = names.index(afr.read_subvolume) if afr.read_subvolume in names else min(shared, default=None)
        far = {n for n, child in enumerate(afr.children) if any(node.remote for node in children_first(child))}
        near = frozenset(range(len(names))) - far if afr.choose_local and far else frozenset[int]()
        if afr.arbiter_count:
            holding = frozenset(range(len(names) - 1))
            near = near & holding or holding
        return cls(preferred, near, HashMode(afr.read_hash_mode), len(names), shared)

    def of(self, copies: Collection[int], gfid: Gfid = NULL_GFID) -> int:
        """Return the child to read from."""
        if len(copies) == 1:
            return next(iter(copies))
        if self.preferred in copies:
            return self.preferred  # type: ignore[return-value]
        candidates = (self.near.intersection(copies) or copies) if self.near else copies
        if self._hashed:
            hashed = (gfid[15] ^ gfid[14] ^ self._salt) % self.children
            if hashed in candidates:
                return hashed
        if self.mode is HashMode.FEWEST_READS:
            return min(sorted(candidates), key=self.under_way.__getitem__)
        return min(candidates)
