"""What a volume knows, without I/O, about data that it may have lost. A server advertises it to its clients."""

from abc import ABC, abstractmethod
from collections.abc import Sequence
from typing import Any, NamedTuple

from volgraph.graph import Call, Gfid, State, Translator, children_first
from volgraph.graph.admin import Replicating, find_all
from volgraph.graph.xdata import SYNC_DIR_ONLY_KEY, VERIFIER_BYTES

FILES_MAX = 1 << 14
"""Beyond this number of files and directories with unsynced changes, the oldest closed ones are no longer tracked."""
VERIFIERS_MAX = 256
"""The number of verifiers that are read from one message."""
ATTRIBUTE_CHANGES = frozenset(("setattr", "fsetattr", "setxattr", "fsetxattr", "removexattr", "fremovexattr"))
_CHANGED_ENTRIES: dict[str, tuple[int, ...]] = {
    **dict.fromkeys(("create", "mknod", "mkdir", "unlink", "rmdir"), (0,)),
    **dict.fromkeys(("symlink", "link"), (1,)),
    "rename": (0, 1),
}
"""By fop, the positions of the locs that it changes, among the arguments after the call."""


class LossState(NamedTuple):
    verifiers: bytes = b""
    """The last known write verifiers of the bricks, packed. See `VERIFIER_KEY`."""
    alerts: int = 0
    """A counter that advances when a mirror becomes suspect. A lookup of the root then shows that."""


class LossReporter(ABC):
    """A node that contributes to the `LossState` of the volumes above it."""

    @property
    @abstractmethod
    def loss_state(self) -> LossState:
        """The node's own part, without that of its children."""

    @property
    def has_missed_sync(self) -> bool:
        """Whether the node is a local brick that has lost its disk without a sync, and has not been healed since."""
        return False


def loss_state_of(volume: Translator) -> LossState:
    parts = [node.loss_state for node in children_first(volume) if isinstance(node, LossReporter)]
    return LossState(b"".join(part.verifiers for part in parts), sum(part.alerts for part in parts))


def bricks_without_sync(volume: Translator) -> list[str]:
    """Return the names of the local bricks that have missed a sync, unless a mirror is up with another replica."""
    if isinstance(volume, LossReporter) and volume.has_missed_sync:
        return [volume.name]
    found = {child: bricks_without_sync(child) for child in volume.below}
    has_intact_child = any(child.state is State.UP and not names for child, names in found.items())
    if has_intact_child and volume.state is State.UP and find_all([volume], Replicating):
        return []
    return [name for names in found.values() for name in names]


def changed_directories(fop: str, call: Call, args: Sequence[Any]) -> Sequence[Gfid]:
    """Return the directories whose next sync must fail if this call is lost. Maintenance is not tracked."""
    if fop not in _CHANGED_ENTRIES or call.internal:
        return ()
    return [args[position].parent for position in _CHANGED_ENTRIES[fop]]


def reports_lost_entries(call: Call) -> bool:
    """Return whether an fsyncdir is an application's. Any other neither gets nor consumes the report of a loss."""
    return not call.internal and call.asked(SYNC_DIR_ONLY_KEY) is None


def unpack_verifiers(value: object) -> list[bytes]:
    packed = value[: VERIFIERS_MAX * VERIFIER_BYTES] if isinstance(value, bytes) else b""
    return [packed[start : start + VERIFIER_BYTES] for start in range(0, len(packed), VERIFIER_BYTES)]
