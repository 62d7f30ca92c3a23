"""The control plane: the protocols through which `status`, `heal`, `keep` and `eject` manage a node.

A translator implements a protocol by inheriting from it, or by returning a separate object from
`Translator.implementation`. Callers ask for a protocol with `find` or `find_all`, and never test for a class or a type
name.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Iterable, Sequence
from typing import TypeVar

from .status import Problem
from .translator import Translator

P = TypeVar("P")


def find(node: Translator, protocol: type[P]) -> P | None:
    """Return the implementation of a protocol at `node`, looking through nodes that have a single child."""
    while (found := node.implementation(protocol)) is None and len(node.below) == 1:
        node = node.below[0]
    return found


def find_all(nodes: Iterable[Translator], protocol: type[P]) -> dict[Translator, P]:
    """Return the implementations of a protocol by node, in the order of `nodes`."""
    return {node: found for node in nodes if (found := node.implementation(protocol)) is not None}


class Diagnosable(ABC):
    """A node that explains its state in `volgraph status`."""

    @abstractmethod
    def diagnose(self) -> Sequence[Problem]:
        """Return the problems that the node already knows of, without I/O. A node that is down includes the reason."""

    async def investigate(self) -> Sequence[Problem]:
        """Return further problems, which take I/O to find. This changes nothing, and may be cancelled."""
        return ()
