"""The stored mode of a strict mirror, and the stacks that can be its replicas.

A client that follows the blame rules would change copies without changing their terms. Three checks prevent that:

- Each brick root has a `ModeMarker`, and a mirror rejects a replica whose marker disagrees with its spec.
- A posix brick with the marker has the protocol number in its format file, so that no release with a lower number
  can open or serve it.
- The server of such a brick refuses GlusterFS clients, which do not check the marker.
"""

from abc import ABC, abstractmethod
from collections.abc import Collection
from enum import IntEnum, StrEnum
from typing import NamedTuple

from volgraph.graph import Translator, Xdata, host
from volgraph.graph.linking.placement import Assumption, Placement, placement_of
lazy from volgraph.translators.base.block_transform import BlockTransform
lazy from volgraph.translators.performance.pass_through import OptIn

# --- the marker -------------------------------------------------------------------------------------------------------

MODE_KEY = "trusted.afr.volgraph-mode.volgraph-milestone"
"""It lacks the mirror's name, so that a renamed mirror finds it. The suffix shows bricks that it is not a counter."""
VERSION = 1


class Mode(IntEnum):
    UNKNOWN = 0
    """The marker is damaged, or is from a later release."""
    CONVERTING = 1
    STRICT = 2


class ModeMarker(NamedTuple):
    """The xattr `MODE_KEY` of a brick root. A brick that follows the blame rules has none."""

    mode: Mode
    mirror: str = ""

    @property
    def xattrs(self) -> dict[str, bytes]:
        return {MODE_KEY: bytes((VERSION, self.mode)) + host.fsencode(self.mirror)}

    @classmethod
    def read(cls, xattrs: Xdata | None) -> ModeMarker | None:
        if (value := (xattrs or {}).get(MODE_KEY)) is None:
            return None
        for mode in (Mode.CONVERTING, Mode.STRICT):
            if isinstance(value, bytes) and value.startswith(bytes((VERSION, mode))):
                return cls(mode, host.fsdecode(value[2:]))
        return cls(Mode.UNKNOWN)


class ModeUser:
    """A cluster that may store the marker on its children. Its protocol clients declare that to their servers."""

    @property
    def is_strict(self) -> bool:
        raise NotImplementedError

    def can_follow(self, is_strict: bool) -> bool:
        """Return whether a node that has not started will open bricks that have this mode."""
        return is_strict == self.is_strict

    def assume_stored(self) -> None:
        """In a graph that will not start: take the mode that bricks stored under the blame rules would select."""

    def keep_sites(self, exports: Collection[Translator]) -> None:
        """Before the graph is made: run the inner mirrors as written if one of them is among a server's exports."""


# --- eligible replicas ------------------------------------------------------------------------------------------------


class BrickKind(StrEnum):
    OTHER = "other"
    """Anything but a brick that supports the mode."""
    PLAIN = "plain"
    STRICT = "strict"
    """A brick that has a marker."""


class BrickEndpoint(ABC):
    """A brick, or a client of a server that may export one."""

    @property
    @abstractmethod
    def brick_kind(self) -> BrickKind:
        """What the node stores on, as known without I/O. It is valid only while the node is up."""

    def mode_changed(self) -> None:
        """Handle that the mirror above has given up the strict protocol, before its first use."""
        return


def endpoint_of(node: Translator) -> Translator:
    """Return the first node, from this one down, that has no children or several."""
    while len(node.below) == 1:
        (node,) = node.below
    return node


def kind_of(replica: Translator) -> BrickKind:
    endpoint = endpoint_of(replica)
    return endpoint.brick_kind if isinstance(endpoint, BrickEndpoint) else BrickKind.OTHER


def obstacle_in(replica: Translator) -> Translator | None:
    """Return the topmost node that makes a stack ineligible, or None. What a server exports is checked on connecting.

    A wrapper is eligible unless it declares otherwise: by a placement, a lost capability, or as an active cache. A
    `BlockTransform` shows the mirror plain files, so only a placement that rules out any replica counts against it.
    """
    while len(replica.below) == 1:
        placement = placement_of(replica)
        if isinstance(replica, BlockTransform):
            placement = Placement(assumes=placement.assumes & {Assumption.WHOLE_VOLUME, Assumption.NO_MIRROR})
        caches = isinstance(replica, OptIn) and replica.active
        keeps_state = replica.children_allowed != (1, 1) or placement != Placement()
        if caches or keeps_state or replica.loses or replica.has_other_users:
            return replica
        (replica,) = replica.below
    return None if isinstance(replica, BrickEndpoint) else replica
