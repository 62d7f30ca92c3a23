"""Run fops on a brick with a recording disk, and record the state and the durability guarantee after each."""

import errno
import os
import tempfile
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any

import attrs

from tests.proofs.power_loss.view import View, result_of, view
from tests.support.kit.inline import opened_inline
from tests.support.storage.crash_states import log_until, rebuild
from tests.support.storage.recording_disk import RecordingDisk, recording
from volgraph.graph import ROOT_GFID, Call, Fd, Gfid, Loc, Seams, XattropKind
from volgraph.graph.features import InlineFile
from volgraph.graph.runtime.syscalls import Disk
from volgraph.testing.crash.model import Image, Log
from volgraph.testing.runtime.network import simulated
from volgraph.translators.storage.posix import Posix

BOOT = "first boot"
PENDING = "trusted.afr.mirror-1"
ONE = b"\0\0\0\1" * 3
MINUS_ONE = b"\xff" * 12


def seams_on(disk: Disk) -> Seams:
    seams = simulated(0)
    seams.blocking.disk = disk
    return seams


@contextmanager
def opened(directory: str, mode: str, disk: Disk) -> Iterator[Posix]:
    brick = Posix("brick", directory=directory, metadata=mode, reserve="0")  # type: ignore[arg-type]
    with opened_inline(brick, seams_on(disk)):
        yield brick


@attrs.frozen
class Step:
    """A completed fop: the number of system calls so far, and the brick's state."""

    calls: int
    view: View
    synced: tuple[str, Gfid] | None = None
    """What the fop made durable: ("object", gfid), ("data", gfid), ("names", directory gfid) or ("all", ...)."""


def gfid_of(name: str) -> Gfid:
    """Return the gfid for an object's label. Half of the gfids share a handle directory."""
    first = b"\xab\xcd" if len(name) % 2 else bytes((ord(name[0]), ord(name[-1])))
    return Gfid(first + b"\x11" * 6 + name.encode().rjust(8, b"_"))


class Session:
    """Runs the fops of a workload. Objects are identified by the labels that they were created with.

    A failed fop is also a step, and must change nothing. Steps are recorded only with a recording disk.
    """

    def __init__(self, brick: Posix, disk: RecordingDisk | None = None) -> None:
        self.brick = brick
        self.disk = disk
        self.steps: list[Step] = []
        self._open: dict[str, Fd] = {}

    def step(self, fop: Callable[[], Any], synced: tuple[str, Gfid] | None = None) -> bool:
        try:
            result_of(fop())
            succeeded = True
        except OSError as error:
            if error.errno == errno.EIO:
                raise
            succeeded = False
        self._record_step(synced if succeeded else None)
        return succeeded

    def _record_step(self, synced: tuple[str, Gfid] | None = None) -> None:
        if self.disk is not None:
            self.steps.append(Step(self.disk.log.calls, view(self.brick), synced))

    def loc(self, path: str) -> Loc:
        """Resolve a path: `a` is in the root, and `d/x` is in the directory labelled `d`."""
        parent, _, name = path.rpartition("/")
        return Loc(parent=gfid_of(parent) if parent else ROOT_GFID, name=name.encode())

    # --- fops --------------------------------------------------------------------------------------------------------

    def create(
        self, path: str, gfid: str, data: bytes = b"", keep: bool = False, pending: bool = False, mode: int = 0o640
    ) -> None:
        """Create a file, with a pending counter if `pending`. With `keep`, leave it open."""
        fd = Fd(flags=os.O_RDWR)
        call = self._create_call(gfid, {PENDING: ONE} if pending else {})
        if self.step(lambda: self.brick.create(call, self.loc(path), os.O_RDWR | os.O_EXCL, mode, 0, fd)):
            fd.gfid = gfid_of(gfid)
            if data:
                self.step(lambda: self.brick.writev(Call(), fd, data, 0))
            self._open[gfid] = fd
            if not keep:
                self.release(gfid)

    def create_inline(self, path: str, gfid: str, data: bytes) -> None:
        """Create a file atomically with inline contents and an mtime in 1970."""
        call = self._create_call(gfid, dict(InlineFile(data, mtime_ns=7).xdata))
        self.step(lambda: self.brick.mknod(call, self.loc(path), 0o100640, 0, 0))

    def mkdir(self, path: str, gfid: str) -> None:
        self.step(lambda: self.brick.mkdir(self._create_call(gfid, {}), self.loc(path), 0o750, 0))

    def symlink(self, path: str, gfid: str) -> None:
        self.step(lambda: self.brick.symlink(self._create_call(gfid, {}), b"target", self.loc(path), 0))

    def mkfifo(self, path: str, gfid: str) -> None:
        self.step(lambda: self.brick.mknod(self._create_call(gfid, {}), self.loc(path), 0o010600, 0, 0))

    def _create_call(self, gfid: str, xattrs: dict[str, Any]) -> Call:
        return Call(gid=8, xdata={"gfid-req": gfid_of(gfid), **xattrs})

    def open(self, gfid: str) -> None:
        fd = self._open[gfid] = Fd(gfid_of(gfid), os.O_RDWR)
        self.step(lambda: self.brick.open(Call(), Loc(gfid_of(gfid)), os.O_RDWR, fd))

    def release(self, gfid: str) -> None:
        fd = self._open.pop(gfid, None)
        if fd is not None:
            self.brick.release(fd)
            self._record_step()

    def write(self, gfid: str, data: bytes, offset: int) -> None:
        self.step(lambda: self.brick.writev(Call(), self._fd(gfid), data, offset))

    def heal(self, gfid: str, data: bytes) -> None:
        """Write as the healer. An unprivileged brick must temporarily widen the file's mode for that."""
        self.step(lambda: self.brick.writev(Call(pid=-6), Fd(gfid_of(gfid)), data, 0))

    def truncate(self, gfid: str, size: int) -> None:
        self.step(lambda: self.brick.truncate(Call(), Loc(gfid_of(gfid)), size))

    def rename(self, old: str, new: str) -> None:
        self.step(lambda: self.brick.rename(Call(), self.loc(old), self.loc(new)))

    def link(self, gfid: str, new: str) -> None:
        self.step(lambda: self.brick.link(Call(), Loc(gfid_of(gfid)), self.loc(new)))

    def unlink(self, path: str) -> None:
        self.step(lambda: self.brick.unlink(Call(), self.loc(path)))

    def rmdir(self, path: str, tree: bool = False) -> None:
        self.step(lambda: self.brick.rmdir(Call(), self.loc(path), int(tree)))

    def blame(self, gfid: str, amount: bytes = ONE) -> None:
        """Add `amount` to the object's pending counters."""
        self.step(lambda: self.brick.xattrop(Call(), Loc(gfid_of(gfid)), XattropKind.ADD_ARRAY, {PENDING: amount}))

    def setxattr(self, gfid: str, key: str, value: bytes) -> None:
        self.step(lambda: self.brick.setxattr(Call(), Loc(gfid_of(gfid)), {key: value}))

    # --- syncs -------------------------------------------------------------------------------------------------------

    def fsync(self, gfid: str, data_only: bool = False) -> None:
        synced = ("data" if data_only else "object", gfid_of(gfid))
        self.step(lambda: self.brick.fsync(Call(), self._fd(gfid), int(data_only)), synced)

    def write_synchronously(self, gfid: str, data: bytes) -> None:
        self.step(lambda: self.brick.writev(Call(), self._fd(gfid), data, 0, os.O_DSYNC), ("object", gfid_of(gfid)))

    def fsyncdir(self, gfid: str = "") -> None:
        directory = gfid_of(gfid) if gfid else ROOT_GFID
        self.step(lambda: self.brick.fsyncdir(Call(), Fd(directory)), ("names", directory))

    def _fd(self, gfid: str) -> Fd:
        return self._open.get(gfid) or Fd(gfid_of(gfid))


@attrs.define(eq=False)
class Recorded:
    """A recorded workload: the disk's log and the steps, starting with the initial state.

    Crashes are injected only after `first` calls.
    """

    name: str
    mode: str
    log: Log
    steps: list[Step]
    first: int


type Workload = Callable[[Session], None]


def populate(session: Session) -> None:
    """Create the objects that the workloads start from."""
    session.mkdir("d", "d")
    session.create("d/x", "xxx", b"inner")
    session.mkdir("e", "e")
    session.create("a", "a", b"contents of a")
    session.create("b", "bb", b"contents of b")
    session.link("bb", "d/b2")
    session.setxattr("a", "user.colour", b"blue")
    session.blame("bb")
    session.create("d/r", "rr", b"read-only", mode=0o400)


def base_image(mode: str, scratch: str) -> Image:
    """Return the disk image of a populated brick after a clean shutdown."""
    with tempfile.TemporaryDirectory(dir=scratch) as directory:
        disk = recording(directory, BOOT)
        with opened(directory, mode, disk) as brick:
            populate(Session(brick, disk))
        return disk.log.image(range(len(disk.log.effects)))


def record(name: str, mode: str, base: Image, scratch: str, before: Workload, then: Workload) -> Recorded:
    """Run `before` and `then` on a fully synced brick.

    Crashes are injected during `then`, or during shutdown if `then` is `stop`.
    """
    with tempfile.TemporaryDirectory(dir=scratch) as directory:
        image = attrs.evolve(base.copy(), objects=dict(base.objects))
        objects = rebuild(image, directory)
        disk = RecordingDisk(Log(image), objects, BOOT)
        log = disk.log
        with opened(directory, mode, disk) as brick:
            session = Session(brick, disk)
            log.begin()
            log.sync_all()
            session.steps = [Step(log.calls, view(brick), ("all", ROOT_GFID))]
            before(session)
            first = log.calls
            then(session)
            last = log.calls
        if then is stop:
            session.steps.append(Step(log.calls, session.steps[-1].view, ("all", ROOT_GFID)))
        return Recorded(name, mode, log if then is stop else log_until(log, last), session.steps, first)


def stop(session: Session) -> None:
    """The marker workload for a clean shutdown."""
