"""What a volume knows, without I/O, about data that it may have lost. A server advertises it to its clients."""

from __future__ import annotations

from abc import ABC, abstractmethod
from typing import NamedTuple

from volgraph.graph import Translator, children_first
from volgraph.graph.xdata import VERIFIER_BYTES

FILES_MAX = 1 << 14
"""Beyond this number of files with unsynced writes, the oldest closed ones are no longer tracked."""
VERIFIERS_MAX = 256
"""The number of verifiers that are read from one message."""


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


def loss_state_of(volume: Translator) -> LossState:
    parts = [node.loss_state for node in children_first(volume) if isinstance(node, LossReporter)]
    return LossState(b"".join(part.verifiers for part in parts), sum(part.alerts for part in parts))


def unpack_verifiers(value: object) -> list[bytes]:
    packed = value[: VERIFIERS_MAX * VERIFIER_BYTES] if isinstance(value, bytes) else b""
    return [packed[start : start + VERIFIER_BYTES] for start in range(0, len(packed), VERIFIER_BYTES)]
