"""Schedules in which links break between a change and its term, or during a heal. Each runs for every cut-off point."""

import errno
from collections import Counter
from contextlib import asynccontextmanager, suppress

import anyio
import pytest

import volgraph
from volgraph.testing import OK, REQUEST_LOST, FaultInjector, run
from volgraph.translators import Afr, Memory

every_xattrop = pytest.mark.parametrize("count", [1, 2, 3, 4], ids=["pre-op", "ballot", "stamp", "post-op"])


class Mirror:
    def __init__(self, vol, disks):
        self.vol, self.disks = vol, disks

    async def reach(self, names, victims="", fop="xattrop", count=1):
        """Connect exactly these replicas. The links of the `victims` break at their `count`th call of `fop`."""
        calls = Counter()

        def decide(moment):
            calls[moment.child] += moment.fop == fop
            return REQUEST_LOST if moment.child in victims and calls[moment.child] >= count else OK

        await anyio.sleep(5)
        for disk in self.disks.values():
            disk.go_down()
            disk.watch(lambda _: OK)
        for name in names:
            self.disks[name].come_up()
        await anyio.sleep(5)
        for disk in self.disks.values():
            disk.watch(decide)

    async def write(self, data):
        async with self.vol.open("/f", "r+") as file:
            await file.write(data)

    def copies(self):
        return [disk.child.store.image()["/f"] for disk in self.disks.values()]


@asynccontextmanager
async def mirror():
    disks = {name: FaultInjector(name, [Memory(f"{name}-disk")]) for name in "abc"}
    afr = Afr.recommended("top", disks.values(), self_heal_daemon=False)
    async with volgraph.open(afr) as vol:
        await vol.write_bytes("/f", b"0000")
        await vol.chmod("/f", 0o644)
        yield Mirror(vol, disks)


@pytest.mark.slow
@pytest.mark.parametrize(("fop", "count"), [("setattr", 1), *(("xattrop", count) for count in range(1, 5))])
def test_strict_reads_never_go_backwards_after_interrupted_chmod(fop, count):
    async def main():
        async with mirror() as m:
            await m.reach("bc", "b", fop, count)
            modes = []
            with suppress(OSError):
                await m.vol.chmod("/f", 0o600)
                modes.append(0o600)
            for names in ("ab", "ac", "bc", "ab", "abc"):
                await m.reach(names)
                modes.append((await m.vol.stat("/f")).st_mode & 0o777)
            assert modes == sorted(modes, reverse=True)

    run(main, seed=1)


@pytest.mark.slow
@every_xattrop
def test_three_interrupted_chmods_leave_no_split_brain(count):
    async def main():
        async with mirror() as m:
            for names, victim, mode in (("ac", "c", 0o600), ("bc", "b", 0o640), ("ab", "a", 0o660)):
                await m.reach(names, victim, count=count)
                with suppress(OSError):
                    await m.vol.chmod("/f", mode)
            await m.reach("abc")
            assert (await m.vol.heal()).clean
            assert len({copy.mode for copy in m.copies()}) == 1

    run(main, seed=1)


@pytest.mark.slow
@every_xattrop
def test_term_stored_on_one_replica_is_not_reused(count):
    async def main():
        async with mirror() as m:
            await m.reach("ab", "b", count=count)
            with suppress(OSError):
                await m.write(b"1111")
            await m.reach("bc")
            await m.write(b"2222")
            await m.reach("ac")
            assert await m.vol.read_bytes("/f") == b"2222"

    run(main, seed=1)


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(6))
def test_interrupted_heal_spoils_at_most_one_copy(seed):
    async def main():
        async with mirror() as m:
            await m.reach("abc", "bc", "writev")
            with pytest.raises(OSError) as failure:
                await m.write(b"11111")
            assert failure.value.errno == errno.ENOTCONN
            await m.reach("abc", "bc", "writev")
            with suppress(OSError):
                await m.vol.heal()
            await m.reach("bc")
            assert await m.vol.read_bytes("/f") in (b"0000", b"11111")

    run(main, seed=seed)


@pytest.mark.parametrize("majority", ["ac", "bc"])
def test_recovery_fills_stale_copy_before_it_overwrites_a_newer_one(majority):
    async def main():
        async with mirror() as m:
            await m.reach("ab", "b", "writev")
            with pytest.raises(OSError):
                await m.write(b"11111")
            await m.reach("abc")

            def lose_all_links(moment):
                if moment.fop != "ftruncate":
                    return OK
                for disk in m.disks.values():
                    disk.go_down()
                return REQUEST_LOST

            for name in "ab":
                m.disks[name].watch(lose_all_links)
            with pytest.raises(OSError):
                await m.vol.read_bytes("/f")
            await m.reach(majority)
            assert await m.vol.read_bytes("/f") in (b"0000", b"11111")

    run(main, seed=0)
