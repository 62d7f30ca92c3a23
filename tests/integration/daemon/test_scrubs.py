"""Scheduled scrubs, whose schedule survives a restart. Time is virtual."""

import errno
import logging
from collections.abc import Awaitable, Callable
from contextlib import AsyncExitStack
from functools import partial
from random import Random

import anyio
import attrs
import pytest

from tests.support.daemon.kept_mirror import PLAN, ServedMirror, mirror_client, served_mirror
from tests.support.mirror_kinds import PAIR, RECOMMENDED, MirrorKind
from volgraph.daemon import schedule
from volgraph.daemon.events import event_fields
from volgraph.graph import ROOT_GFID, Call, Fd, Loc, fail
from volgraph.graph.healing import HealReport, HealRequest
from volgraph.graph.staging import staged_name
from volgraph.graph.xdata import OUT_OF_BAND
from volgraph.testing import run
from volgraph.translators import Afr, Memory
from volgraph.translators.cluster.afr.mirror.admin import AfrAdmin
from volgraph.translators.cluster.afr.mirror.heal.throttle import Throttle
from volgraph.translators.cluster.afr.mirror.replica_set import ReplicaSet

EVERY = 300.0
PLANNED = attrs.evolve(PLAN, verify_every=EVERY)


def event_kinds(
    caplog: pytest.LogCaptureFixture, act: Callable[[ServedMirror], Awaitable[None]], kind: MirrorKind = PAIR
) -> list[str]:
    """Run a scenario on a mirror with equal files, and return the sorted kinds of its events."""

    async def main() -> None:
        async with served_mirror(kind) as site:
            for number in range(8):
                await site.user.volume.write_bytes(f"/{number}", b"text" * 100)
            await anyio.sleep(10)
            await act(site)

    with caplog.at_level(logging.INFO, "volgraph"):
        run(main, seed=1)
    return sorted(fields["event"] for record in caplog.records if (fields := event_fields(record)))


async def edit(disk: Memory, name: bytes) -> None:
    """Change a file out of band."""
    found = await disk.lookup(Call(), Loc(parent=ROOT_GFID, name=name))
    await disk.writev(Call(client=OUT_OF_BAND), Fd(found.iatt.gfid), b"x", 7)


def test_scheduled_scrub_finds_edit_within_its_interval(caplog: pytest.LogCaptureFixture) -> None:
    async def act(site: ServedMirror) -> None:
        async with site.keeper(PLANNED):
            await anyio.sleep(100)
            await edit(site.b, b"7")
            await anyio.sleep(EVERY)

    assert event_kinds(caplog, act) == ["healed", "verified", "verified"]


def test_scheduled_scrub_removes_abandoned_temporary_file(caplog: pytest.LogCaptureFixture) -> None:
    async def act(site: ServedMirror) -> None:
        vol, name = site.user.volume, staged_name(b"file", Random(0))
        await vol.write_bytes(name, b"half")
        await vol.utime(name, (0, 0))
        async with site.keeper(PLANNED):
            await anyio.sleep(EVERY / 3)
        assert not await vol.exists(name)

    assert event_kinds(caplog, act, RECOMMENDED) == ["verified"]


def test_scrub_schedule_survives_keeper_restarts(caplog: pytest.LogCaptureFixture) -> None:
    async def act(site: ServedMirror) -> None:
        for _ in range(5):
            async with site.keeper(PLANNED):
                await anyio.sleep(EVERY / 3)

    assert event_kinds(caplog, act, RECOMMENDED) == ["verified", "verified"]


def test_scheduled_scrub_waits_for_offline_replica(caplog: pytest.LogCaptureFixture) -> None:
    async def act(site: ServedMirror) -> None:
        async with site.keeper(PLANNED) as keeper:
            for link in (keeper.b, site.user.b):
                link.go_down()
            await site.user.volume.write_bytes("/7", b"new")
            await anyio.sleep(EVERY)
            for link in (keeper.b, site.user.b):
                link.come_up()
            await anyio.sleep(100)
            assert site.equal

    assert event_kinds(caplog, act, RECOMMENDED) == ["back", "healed", "lost", "verified"]


LEASE = 4


@pytest.fixture
def slow_scrubs(monkeypatch: pytest.MonkeyPatch) -> list[Afr]:
    """Make a scrub outlast two leases. Return the mirrors on which one has begun."""
    begun, heal = list[Afr](), AfrAdmin.heal

    async def slow_heal(admin: AfrAdmin, request: HealRequest) -> HealReport:
        begun.append(admin.afr)
        await anyio.sleep(2.5 * LEASE)
        return await heal(admin, request)

    monkeypatch.setattr(AfrAdmin, "heal", slow_heal)
    monkeypatch.setattr(schedule, "LEASE_SECONDS", LEASE)
    monkeypatch.setattr(schedule, "SCRUB_RETRY_SECONDS", 1)
    return begun


@pytest.mark.parametrize("kind", [PAIR, RECOMMENDED], ids=str)
def test_keepers_share_one_scrub_per_period(
    caplog: pytest.LogCaptureFixture, slow_scrubs: list[Afr], kind: MirrorKind
) -> None:
    async def act(site: ServedMirror) -> None:
        async with AsyncExitStack() as stack:
            for name in ("one", "two", "three"):
                plan = attrs.evolve(PLAN, verify_every=5 * LEASE)
                await stack.enter_async_context(mirror_client(site.network, kind, name, plan))
            await anyio.sleep(13 * LEASE)

    assert event_kinds(caplog, act, kind) == ["verified", "verified"]
    assert len(slow_scrubs) == 2


def test_keeper_takes_over_scrub_of_stopped_keeper(caplog: pytest.LogCaptureFixture, slow_scrubs: list[Afr]) -> None:
    async def act(site: ServedMirror) -> None:
        async def keep_briefly() -> None:
            async with site.keeper(PLANNED):
                await anyio.sleep(2 * LEASE)

        async with anyio.create_task_group() as group:
            group.start_soon(keep_briefly)
            await anyio.sleep(1)
            async with mirror_client(site.network, RECOMMENDED, "other", PLANNED):
                await anyio.sleep(LEASE)
                assert len(slow_scrubs) == 1
                await anyio.sleep(5 * LEASE)

    assert event_kinds(caplog, act, RECOMMENDED) == ["verified"]


def test_lease_of_suspended_keeper_expires(caplog: pytest.LogCaptureFixture, slow_scrubs: list[Afr]) -> None:
    async def act(site: ServedMirror) -> None:
        assert await schedule.ScrubLease(site.user.a, Call(lk_owner=b"suspended")).renew()
        async with site.keeper(PLANNED):
            await anyio.sleep(LEASE / 2)
            assert not slow_scrubs
            await anyio.sleep(4 * LEASE)

    assert event_kinds(caplog, act, RECOMMENDED) == ["verified"]


class SlowThrottle(Throttle):
    async def rest(self, afr: ReplicaSet) -> None:
        await anyio.sleep(3600)


def test_throttled_scrub_does_not_delay_heals(caplog: pytest.LogCaptureFixture) -> None:
    async def act(site: ServedMirror) -> None:
        async with site.keeper() as keeper, anyio.create_task_group() as group:
            afr = keeper.volume.graph.find(Afr)[0]
            group.start_soon(partial(afr.healer.heal, None, True, pace=SlowThrottle()))
            await anyio.sleep(30)
            site.user.b.refuse = lambda fop, args: fail(errno.EIO) if fop == "writev" else None
            await site.user.volume.write_bytes("/7", b"new")
            await anyio.sleep(15)
            assert site.equal
            group.cancel_scope.cancel()

    assert event_kinds(caplog, act) == ["healed"]
