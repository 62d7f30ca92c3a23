"""The volume behind the pytest fixture `mirror`: a strict pair in memory. Either replica can be taken offline."""

from collections.abc import Iterator
from contextlib import contextmanager

from volgraph.connecting import open_sync
from volgraph.sync.volume import VolumeSync
from volgraph.translators.cluster.afr import Afr
from volgraph.translators.storage.memory import Memory

from .sweeps.injection import FaultInjector

DISKS = ("a", "b")


class Mirror(VolumeSync):
    """A volume like the one from `volgraph.open_sync`, with methods to take a replica offline and bring it back."""

    def lose(self, disk: str) -> None:
        """Take the replica `disk` offline. Calls then fail with ENOTCONN if the other one has not been healed."""
        self._portal.call(self._disk(disk).go_down)

    def find(self, disk: str) -> None:
        """Bring the replica `disk` back online with its old contents. Call `heal()` to apply the changes it missed."""
        self._portal.call(self._disk(disk).come_up)

    def _disk(self, name: str) -> FaultInjector:
        for disk in self.graph.find(FaultInjector):
            if disk.name == name:
                return disk
        raise ValueError(f"the mirror has no disk {name!r}, but {' and '.join(DISKS)}")


@contextmanager
def opened_mirror() -> Iterator[Mirror]:
    disks = [FaultInjector(name, [Memory(f"disk-{name}")]) for name in DISKS]
    with open_sync(Afr("mirror", disks)) as volume:
        yield Mirror(volume._wrapped, volume._portal)
