"""Programs of one user on one machine tell each other of a copy on a server that is `behind`, and alone.

A program that has made changes without that copy knows that it is old, and does not use it. One that starts now could
not know: it would read old text, and say that work goes on. So from the first missed change on, the first one leaves
a note in the folder that the user's programs share. A later note could come after another program has let the copy in.
It holds a lock on the note: one of a program that has ended does not count. An early note, of a copy that is still
away, does not count either while its program is stopped: that cannot take it back when another one heals the copy.

Disks of this machine need no notes: there one program has the volume, and the others go through it.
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
    """A person has given up the newer copy in this program, or it is about to end."""
    _disks: dict[int, Identity] = field(init=False, factory=dict)
    """By child, its disk as the copies list it: it may have been away since this program began."""
    _refused: frozenset[int] = field(init=False, default=frozenset())
    _own: dict[tuple[int, frozenset[int], str], tuple[Path, int]] = field(init=False, factory=dict)
    """By child, newer copies and ending, the note of this program, with the descriptor that has the lock."""

    def may_serve(self, admitted: Collection[int], identities: Identities) -> frozenset[int]:
        """The children that are not behind, as far as this program and the others know."""
        serving = self.afr.behind.may_serve(admitted)
        shared = isinstance(self.afr.seams.network, Sockets)  # simulated disks may have the ids of others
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
        """To be called when a copy falls behind, or is known to be healed."""
        behind, keys = self.afr.behind, self.afr.copies.keys.pending
        children = () if self.given_up else behind.children & self._disks.keys()
        wanted = {
            (child, behind.newer_than(child), ENDING if child in self._refused else EARLY_ENDING) for child in children
        }
        for child, newer, ending in wanted - self._own.keys():
            with suppress(OSError):  # without the folder, each program knows only what it has done itself
                self._own[child, newer, ending] = _noted(self._disks[child], [keys[other] for other in newer], ending)
        for outdated in self._own.keys() - wanted:
            note, lock = self._own.pop(outdated)
            with suppress(OSError):
                note.unlink()
            os.close(lock)

    def _why_not(self, child: int, serving: Collection[int], identity: Identity | None) -> str:
        """What another program says of a child, for people."""
        here = {self.afr.copies.keys.pending[each] for each in serving}
        for newer in _notes(identity) if identity is not None else ():
            if here.isdisjoint(newer):
                others = " or ".join(sorted(key.removeprefix("trusted.afr.") for key in newer))
                return f"{self.afr.copies.name_of(child)} misses changes that {others} has: bring that back"
        return ""


def _noted(disk: Identity, newer: Collection[str], ending: str = ENDING) -> tuple[Path, int]:
    """`newer`: the keys of the copies that have what this disk misses. The note gets its name when it is written and
    locked: others would remove one without a lock, and take an empty one for the whole."""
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
    """What programs that still run say of a disk. The notes of others are removed."""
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
    """False if it is stopped, or has ended and left the lock to a process that it has forked."""
    pid = note.name.split(".")[1].partition("-")[0]
    with suppress(OSError):
        return Path(f"/proc/{pid}/stat").read_bytes().rpartition(b") ")[2][:1] not in (b"T", b"t", b"Z")
    return False
