"""Classic replication bugs, each planted in a subclass of the transaction of examples/quorum.py."""

from examples.quorum import Quorum, Snapshot, Transaction
from volgraph import Translator


def replicator(transaction=Transaction):
    """Return a factory for a `Quorum` that uses this class of transaction."""

    class Planted(Quorum):
        transaction_class = transaction

    return lambda bricks: Planted("quorum", bricks)


class EarlyAcknowledgement(Transaction):
    def __init__(self, node):
        super().__init__(node)
        self.write_quorum = 1


class SmallReadQuorum(Transaction):
    def __init__(self, node):
        super().__init__(node)
        self.read_quorum = 1


class RepairByMtime(Transaction):
    def newest(self, snapshots):
        return max(snapshots, key=lambda each: each.iatt.mtime_ns if each.iatt else 0)


class VersionFromClock(Transaction):
    async def reserve_version(self):
        return self.node.seams.clock.time_ns()


class ReusedVersion(Transaction):
    """Counts from the newest snapshot that it sees, so a failed change on another replica may have the same version."""

    def newest(self, snapshots):
        current = super().newest(snapshots)
        self.version = current.version
        return current

    async def reserve_version(self):
        self.version += 1
        return self.version


class MissingFsync(Transaction):
    skipped = "fsync"

    async def step(self, fop, *args):
        return [] if fop is getattr(Translator, self.skipped) else await super().step(fop, *args)


class MissingDirectoryFsync(MissingFsync):
    skipped = "fsyncdir"


class NoReadRepair(Transaction):
    async def repair(self, current):
        pass


class ErrorMeansAbsent(Transaction):
    async def load(self, child):
        try:
            return await super().load(child)
        except OSError:
            return Snapshot()


class NoLock(Transaction):
    async def lock(self, child):
        pass


BUGS = (
    *(EarlyAcknowledgement, SmallReadQuorum, RepairByMtime, VersionFromClock, ReusedVersion),
    *(MissingFsync, MissingDirectoryFsync, NoReadRepair, ErrorMeansAbsent, NoLock),
)
