"""The operations that make up crash workloads, and all short sequences of them."""

import errno
import os
import tempfile
from collections.abc import Iterable, Iterator, Mapping
from itertools import product
from unittest import mock

from tests.proofs.power_loss.session import (
    BOOT,
    MINUS_ONE,
    Recorded,
    Session,
    Step,
    Workload,
    base_image,
    opened,
    record,
    stop,
)
from tests.proofs.power_loss.view import view
from tests.support.storage.crash_states import log_until, rebuild
from tests.support.storage.recording_disk import RecordingDisk, recording
from volgraph.graph import ROOT_GFID
from volgraph.graph.runtime.syscalls import Disk
from volgraph.testing.crash.model import Log
from volgraph.translators.storage.posix.disk import handles


def _with_enospc(call: str, make: Workload = lambda session: session.create("n", "nnn", b"new")) -> Workload:
    """Return a workload that creates a file while the system call `call` fails with ENOSPC."""

    def create(session: Session) -> None:
        assert session.disk is not None
        session.disk.refused[call] = OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
        make(session)
        session.disk.refused.clear()

    return create


def _create_inline(session: Session) -> None:
    session.create_inline("n", "nnn", b"new")


def _save(session: Session) -> None:
    """Replace a file as editors do."""
    session.create("t", "t", b"saved", keep=True)
    session.fsync("t")
    session.rename("t", "a")
    session.fsyncdir()
    session.release("t")


def _write_beside_blame(session: Session) -> None:
    """A mirror needs the blame for a synchronous write to be as durable as its data."""
    session.blame("a")
    session.write_synchronously("a", b"SYNCED")


def _fsyncdir_fails_above_handles(session: Session) -> None:
    """Fail the sync of `.glusterfs/ab`, after that of `.glusterfs/ab/cd` has succeeded."""
    sync_directory = handles.sync_directory

    def only_inner(disk: Disk, fd: int, path: bytes) -> None:
        if b"/" not in path:
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
        sync_directory(disk, fd, path)

    with mock.patch.object(handles, "sync_directory", only_inner):
        session.fsyncdir()


def _unlink_open(session: Session) -> None:
    session.open("bb")
    session.unlink("b")
    session.unlink("d/b2")


OPERATIONS: Mapping[str, Workload] = {
    "create": lambda s: s.create("n", "nnn", b"new"),
    "create inside, marked": lambda s: s.create("d/m", "mm", b"marked", pending=True),
    "create, link refused": _with_enospc("link"),
    "make whole": _create_inline,
    "make whole, write refused": _with_enospc("pwrite", _create_inline),
    "create, xattr refused": _with_enospc("setxattr"),
    "mkdir": lambda s: s.mkdir("k", "k"),
    "mkdir inside": lambda s: s.mkdir("d/k", "kk"),
    "mkdir with a new handle directory": lambda s: s.mkdir("z", "zy"),
    "create in it": lambda s: s.create("k/i", "i", b"inside"),
    "symlink": lambda s: s.symlink("s", "s"),
    "fifo": lambda s: s.mkfifo("d/p", "pp"),
    "write": lambda s: s.write("a", b"WRITTEN LATER, AND LONGER", 4),
    "heal": lambda s: s.heal("rr", b"healed"),
    "truncate": lambda s: s.truncate("a", 3),
    "rename": lambda s: s.rename("a", "c"),
    "rename over": lambda s: s.rename("a", "b"),
    "rename away": lambda s: s.rename("a", "d/a"),
    "rename directory": lambda s: s.rename("d", "e/d"),
    "rename moved directory": lambda s: s.rename("e/d", "g"),
    "rename directory over": lambda s: s.rename("d", "e"),
    "rename directory over a full one": lambda s: s.rename("e", "d"),
    "link": lambda s: s.link("a", "d/l"),
    "unlink": lambda s: s.unlink("a"),
    "unlink one of two": lambda s: s.unlink("b"),
    "unlink open": _unlink_open,
    "rmdir": lambda s: s.rmdir("e"),
    "remove tree": lambda s: s.rmdir("d", tree=True),
    "blame": lambda s: s.blame("a"),
    "blame directory": lambda s: s.blame("d"),
    "absolve": lambda s: s.blame("bb", MINUS_ONE),
    "setxattr": lambda s: s.setxattr("a", "user.colour", b"red"),
    "fsync": lambda s: s.fsync("a"),
    "fsync new": lambda s: s.fsync("nnn"),
    "fdatasync": lambda s: s.fsync("a", data_only=True),
    "synchronous write, blamed": _write_beside_blame,
    "fsyncdir": lambda s: s.fsyncdir(),
    "fsyncdir inside": lambda s: s.fsyncdir("d"),
    "fsyncdir, refused": _fsyncdir_fails_above_handles,
    "save": _save,
    "stop": stop,
}


def sequences(length: int) -> Iterator[tuple[str, ...]]:
    """Yield all sequences of `length` operations in which "stop" is last or absent."""
    for sequence in product(OPERATIONS, repeat=length):
        if "stop" not in sequence[:-1]:
            yield sequence


def recordings(mode: str, scratch: str, chosen: Iterable[tuple[str, ...]]) -> Iterator[Recorded]:
    """Record each sequence on a new brick.

    Crashes are injected only during the last operation, because each prefix is a sequence of its own.
    """
    base = base_image(mode, scratch)
    for sequence in chosen:

        def before(session: Session, prefix: tuple[str, ...] = sequence[:-1]) -> None:
            for operation in prefix:
                OPERATIONS[operation](session)

        yield record(", ".join(sequence), mode, base, scratch, before, OPERATIONS[sequence[-1]])


def startup_recordings(mode: str, scratch: str) -> Iterator[Recorded]:
    """Record a first start in an unsynced directory, and a later start. Crashes are injected during start-up too."""
    for name, base in (("first start", None), ("later start", base_image(mode, scratch))):
        with tempfile.TemporaryDirectory(dir=scratch) as directory:
            disk = recording(directory, BOOT)
            if base is not None:
                disk = RecordingDisk(Log(base), rebuild(base, directory), BOOT)
            with opened(directory, mode, disk) as brick:
                session = Session(brick, disk)
                session.steps.append(Step(0, view(brick), ("all", ROOT_GFID)))
                session.create("n", "nnn", b"new", keep=True)
                session.fsync("nnn")
                session.fsyncdir()
                calls = disk.log.calls
            yield Recorded(name, mode, log_until(disk.log, calls), session.steps, 0)
