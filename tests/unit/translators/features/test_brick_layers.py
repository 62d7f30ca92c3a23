"""features/locks and features/index accept stock volfiles, and add no overhead to fops."""

import pytest

from volgraph.graph import (
    FOPS,
    ROOT_LOC,
    Call,
    Contention,
    Event,
    Flock,
    Graph,
    LockCommand,
    Seams,
    Translator,
    link,
)
from volgraph.graph.runtime.seams import Clock
from volgraph.translators import Index, Locks, Memory
from volgraph.volspec import parse

BRICK = """
volume brick
  type storage/memory
end-volume
volume locks
  type {locks}
  option notify-contention yes
  option notify-contention-delay 2
  option mandatory-locking off
  subvolumes brick
end-volume
volume index
  type features/index
  option index-base /srv/a/.glusterfs/indices
  option xattrop-pending-watchlist trusted.afr.vol-
  subvolumes locks
end-volume
"""


@pytest.mark.parametrize("locks", ["features/locks", "features/posix-locks"])
def test_options_of_stock_volfile_are_accepted(locks: str) -> None:
    graph = link(parse(BRICK.format(locks=locks)))

    assert [type(node) for node in graph.nodes] == [Memory, Locks, Index]


@pytest.mark.anyio
@pytest.mark.parametrize("notices", [True, False])
async def test_locks_options_control_contention_notifications(notices: bool) -> None:
    notified_at: list[float] = []

    class Top(Translator):
        def notify(self, event: Event) -> None:
            if isinstance(event, Contention):
                notified_at.append(clock.now)
            else:
                super().notify(event)

    brick, clock = Memory("brick"), ManualClock()
    top = Top("top", [Locks("locks", [brick], notify_contention=notices, notify_contention_delay=2)])
    async with Graph(top, Seams(clock=clock)):
        await top.inodelk(Call(lk_owner=b"a"), "d", ROOT_LOC, LockCommand.SET, Flock())
        for clock.now in (0.0, 1.9, 2.0, 3.0, 4.0):
            with pytest.raises(BlockingIOError):
                await top.inodelk(Call(lk_owner=b"b"), "d", ROOT_LOC, LockCommand.SET, Flock())
    assert notified_at == ([0.0, 2.0, 4.0] if notices else [])


class ManualClock(Clock):
    """A clock that the test sets."""

    now = 0.0

    def monotonic(self) -> float:
        return self.now


@pytest.mark.parametrize("layer", [Locks, Index])
def test_layer_binds_every_fop_directly_to_child(layer: type[Locks | Index]) -> None:
    brick = Memory("brick")
    graph = Graph(layer("layer", [brick]))

    assert all(getattr(graph.top, fop) == getattr(brick, fop) for fop in FOPS)
