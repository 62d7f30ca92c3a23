"""The control plane: the protocols through which `status`, `heal`, `keep` and `eject` manage a node.

A translator implements a protocol by inheriting from it, or by returning a separate object from
`Translator.implementation`. Callers ask for a protocol with `find` or `find_all`, and never test for a class or a type
name.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable, Iterable, Sequence
from typing import TypeVar

from ._attrs import define, field, frozen
from .status import Problem
from .translator import Translator
from .types import Gfid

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


# --- consistency checks -----------------------------------------------------------------------------------------------


@frozen
class Finding:
    """One result of a consistency check. `kind` is one of:

    - `stray`, `double`, `lost`: an orphan, a duplicate or a lost file, left for the operator to resolve.
    - `adopted`: an orphan that was added to the namespace.
    - `few`: files have fewer replicas than their pattern requires; `note` has their number.
    - `discarded`: a lost file whose name was removed.
    - `empty`: children that had no files when the namespace was built.
    - `older`: a file that was rolled back, for example on a restored disk.
    - `skipped`: a mount point inside a child.
    - `failed`: something that could not be checked or repaired; `note` has the reason.
    """

    kind: str
    path: bytes
    children: tuple[str, ...] = ()
    note: str = ""


class Checkable(ABC):
    """A node with its own namespace, which decides what entries exist and can disagree with the children."""

    @abstractmethod
    async def check(
        self, below: bytes = b"/", *, adopt: bool = False, keep: str = "", change: bool = True, discard: bool = False
    ) -> list[Finding]:
        """Compare the namespace with the children, and return the findings at or below an absolute path.

        - `adopt`: add the files that only a child has to the namespace. Raise ENOTCONN if a child is offline.
        - `keep`: the child whose version wins for a file that is on several.
        - `change`: repair what needs no decision. If false, only report.
        - `discard`: remove the entries of lost files. This implies `require_complete`.
        """

    @abstractmethod
    async def require_complete(self) -> None:
        """Raise ENOTCONN if a disk that may have files is offline, and EIO if the namespace is lost."""

    @abstractmethod
    async def has_entry(self, gfid: Gfid) -> bool:
        """Return whether the namespace has this object. An object that only a child has is invisible."""


# --- rebalancing ------------------------------------------------------------------------------------------------------


@frozen
class Unmoved:
    """A file that was not migrated, and the reason."""

    path: bytes
    why: str


@define
class MigrationReport:
    """The progress of a drain or balance. `total` and `total_bytes` are the work found so far."""

    files: int = 0
    bytes: int = 0
    total: int = 0
    total_bytes: int = 0
    left: list[Unmoved] = field(factory=list)
    more_copies: int = 0
    """Number of files that stay because the children where they belong would keep fewer replicas."""


MigrationProgress = Callable[[MigrationReport], object]


class Rebalancing(ABC):
    """A node that can migrate files between its children while it is in use.

    An interrupted migration resumes when it is run again. `drain` and `balance` raise EBUSY if one is running.
    """

    @abstractmethod
    async def drain(self, name: str, progress: MigrationProgress) -> MigrationReport:
        """Move all files off a child, and stop placing new files on it."""

    @abstractmethod
    async def undo_drain(self, name: str) -> None:
        """Resume placing new files on a child."""

    @abstractmethod
    async def balance(self, progress: MigrationProgress, report: MigrationReport, fewer_copies: bool) -> None:
        """Move files from fuller to emptier children, and add the result to `report`.

        With `fewer_copies`, files may also move to children that keep fewer replicas.
        """
