"""Host-local stale markers, by which one user's processes tell each other that a remote replica is outdated.

A client that wrote while a replica was offline knows not to use that replica alone. A newly started client cannot know
this, and would read stale data while reporting the volume as available. So from the first missed change on, the first
client keeps a marker file in a directory that the user's processes share. A marker written later could come after
another client has already admitted the replica.

The writer holds a lock on its marker, so the marker of an exited process does not count. An early marker, for a replica
that is still offline, also does not count while its writer is stopped, because the writer could not withdraw it if
another client healed the replica.

Local disks need no markers, since one process owns the volume and the others go through it.
"""

from __future__ import annotations

import fcntl
import os
from collections.abc import Collection, Iterator, Mapping
from contextlib import suppress
from pathlib import Path

from volgraph.graph import children_first
from volgraph.graph.lazy_attrs import define, field
from volgraph.graph.own_folder import folder_of, own_folder
from volgraph.graph.sockets import Sockets

from ..replica_set import ReplicaSet
from .identities import NO_ID, Identity

ENDING = ".behind"
EARLY_ENDING = ".early" + ENDING
Identities = Mapping[int, Identity | None]


@define(eq=False)
class ToldBehind:
    afr: ReplicaSet
    given_up: bool = False
    """Whether the operator has abandoned the newer replica through this client, or the client is shutting down."""
    _disks: dict[int, Identity] = field(init=False, factory=dict)
    """Each child's UUID as listed by the replicas, since it may have been offline since this client started."""
    _refused: frozenset[int] = field(init=False, default=frozenset())
    _own: dict[tuple[int, frozenset[int], str], tuple[Path, int]] = field(init=False, factory=dict)
    """This client's marker files and the descriptors that lock them, by child, newer replicas and suffix."""

    def may_serve(self, admitted: Collection[int], identities: Identities) -> frozenset[int]:
        """Return the admitted children that may serve, given what this and other clients know to be outdated."""
        serving = self.afr.behind.may_serve(admitted)
        shared = isinstance(self.afr.seams.network, Sockets)  # simulated disks may have the UUIDs of other disks
        if not shared or not any(node.remote for node in children_first(self.afr)):
            return serving
        for child in admitted:
            if (identity := identities.get(child)) is not None:
                self._disks |= {other: Identity(own, ()) for other, own in enumerate(identity.everyone) if own != NO_ID}
        self._refused = frozenset(admitted) - serving
        self.tell()
        told = dict[int, str]()
        if serving and len(serving) < len(self.afr.children) and not self.given_up:
            told = {child: why for child in serving if (why := self._why_not(child, serving, identities.get(child)))}
        self.afr.behind.told = told
        return serving - told.keys()

    def close(self) -> None:
        self.given_up = True
        self.tell()

    def tell(self) -> None:
        """Update this client's markers. Call when a replica becomes outdated or is known to be healed."""
        behind, keys = self.afr.behind, self.afr.copies.keys.pending
        children = () if self.given_up else behind.children & self._disks.keys()
        wanted = {
            (child, behind.newer_than(child), ENDING if child in self._refused else EARLY_ENDING) for child in children
        }
        for child, newer, ending in wanted - self._own.keys():
            with suppress(OSError):  # without the directory, each client knows only of its own changes
                self._own[child, newer, ending] = _noted(self._disks[child], [keys[other] for other in newer], ending)
        for outdated in self._own.keys() - wanted:
            note, lock = self._own.pop(outdated)
            with suppress(OSError):
                note.unlink()
            os.close(lock)

    def _why_not(self, child: int, serving: Collection[int], identity: Identity | None) -> str:
        """Return a message if another client's marker forbids using this child, else ""."""
        here = {self.afr.copies.keys.pending[each] for each in serving}
        for newer in _notes(identity) if identity is not None else ():
            if here.isdisjoint(newer):
                others = " or ".join(sorted(key.removeprefix("trusted.afr.") for key in newer))
                return f"{self.afr.copies.name_of(child)} misses changes that {others} has: bring that back"
        return ""


def _noted(disk: Identity, newer: Collection[str], ending: str = ENDING) -> tuple[Path, int]:
    """Create and lock a marker. `newer` holds the pending keys of the replicas that have the missed changes.

    The marker gets its final name only once it is written and locked. Other clients would delete an unlocked one and
    take an empty one for complete.
    """
    note = Path(own_folder(), f"{disk.own.hex()}.{os.getpid()}-{os.urandom(4).hex()}{ending}")
    begun = note.with_suffix(".begun")
    file = os.open(begun, os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC, 0o600)
    try:
        fcntl.flock(file, fcntl.LOCK_EX)
        with open(file, "wb", closefd=False) as writing:
            writing.write("\n".join(newer).encode("utf-8", "surrogateescape"))
        begun.rename(note)
    except OSError:
        os.close(file)
        begun.unlink(missing_ok=True)
        raise
    return note, file


def _notes(disk: Identity) -> Iterator[list[str]]:
    """Yield the contents of running clients' markers for a disk, and delete those of exited clients."""
    for note in Path(folder_of(os.geteuid())).glob(f"{disk.own.hex()}.*{ENDING}"):
        with suppress(OSError), note.open("rb") as file:
            if os.fstat(file.fileno()).st_uid != os.geteuid():
                continue
            try:
                fcntl.flock(file, fcntl.LOCK_SH | fcntl.LOCK_NB)
                note.unlink()
            except BlockingIOError:
                if not note.name.endswith(EARLY_ENDING) or _writer_runs(note):
                    yield file.read().decode("utf-8", "surrogateescape").split("\n")


def _writer_runs(note: Path) -> bool:
    """Return False if the marker's writer is stopped, or has exited and left the lock to a forked process."""
    pid = note.name.split(".")[1].partition("-")[0]
    with suppress(OSError):
        return Path(f"/proc/{pid}/stat").read_bytes().rpartition(b") ")[2][:1] not in (b"T", b"t", b"Z")
    return False
