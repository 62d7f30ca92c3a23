"""Out-of-band edits on memory bricks: which ones are propagated, and which are conflicts or corruption."""

import random
from collections.abc import Awaitable, Callable, Sequence
from typing import Any

import anyio
import pytest

import volgraph
from tests.support.rules import blame_mirror
from volgraph import HealReport, Volume
from volgraph.graph import Call, Fd, Loc, NewAttributes, Translator
from volgraph.graph.xdata import BASELINE_KEY, OUT_OF_BAND
from volgraph.testing import run, simulated
from volgraph.testing.in_place import write_in_place
from volgraph.translators import Afr, Memory, Unify
from volgraph.translators.cluster.afr.blame.heal import sources as examining
from volgraph.translators.storage.memory import MemoryStore

ROOT = Call()


class Disks:
    """A mirror of files that were equal on all disks a minute ago."""

    def __init__(self, vol: Volume, bricks: Sequence[Memory]) -> None:
        self.vol, self.bricks = vol, bricks

    async def edit(self, copy: int, data: bytes, mtime_ns: int | None = None) -> None:
        """Overwrite the file directly on one brick."""
        brick, gfid = self.bricks[copy], await self.gfid()
        await brick.truncate(Call(client=OUT_OF_BAND), Loc(gfid), 0)
        await brick.writev(Call(client=OUT_OF_BAND), Fd(gfid), data, 0)
        if mtime_ns is not None:
            await brick.setattr(Call(client=OUT_OF_BAND), Loc(gfid), NewAttributes(mtime_ns=mtime_ns))
        await anyio.sleep(60)

    async def gfid(self) -> Any:
        return next(inode.gfid for path, inode in self.bricks[0].store.walk() if path == "/x")

    async def scrub(self) -> HealReport:
        return await self.vol.heal(verify=True)

    def files(self) -> list[bytes]:
        return [brick.image()["/x"].content for brick in self.bricks]


def run_scenario(
    scenario: Callable[[Disks], Awaitable[None]],
    copies: int = 2,
    top: Callable[[Sequence[Translator]], Translator] | None = None,
) -> None:
    async def main() -> None:
        bricks = [Memory(name, store=MemoryStore(journal=True)) for name in "abc"[:copies]]
        stack = top(bricks) if top else blame_mirror("mirror", bricks, self_heal_daemon=False)
        async with volgraph.open(stack, seams=simulated(0)) as vol:
            await vol.write_bytes("/x", b"old")
            await anyio.sleep(60)
            disks = Disks(vol, bricks)
            assert (await disks.scrub()).clean
            await anyio.sleep(60)
            await scenario(disks)

    run(main, seed=0)


def test_scrub_propagates_edit_made_on_one_replica() -> None:
    async def scenario(disks: Disks) -> None:
        for copy, data in enumerate((b"first", b"other")):
            await disks.edit(copy, data)
            report = await disks.scrub()
            assert [item.reason for item in report.healed] == [f"edited on {'ab'[copy]}"]
            assert disks.files() == [data, data]

    run_scenario(scenario)


def test_different_edits_on_both_replicas_are_split_brain() -> None:
    async def scenario(disks: Disks) -> None:
        await disks.edit(0, b"on a")
        await disks.edit(1, b"on b")
        assert len((await disks.scrub()).split_brain) == 1
        assert disks.files() == [b"on a", b"on b"]

    run_scenario(scenario)


@pytest.mark.parametrize("identical", [True, False])
def test_edits_on_two_of_three_replicas_propagate_only_if_identical(identical: bool) -> None:
    async def scenario(disks: Disks) -> None:
        await disks.edit(1, b"edited")
        await disks.edit(2, b"edited" if identical else b"other!")
        report = await disks.scrub()
        assert report.clean == identical
        assert disks.files() == ([b"edited"] * 3 if identical else [b"old", b"edited", b"other!"])

    run_scenario(scenario, copies=3)


@pytest.mark.parametrize("copies", [2, 3])
def test_scrub_repairs_flipped_bit_and_names_the_disk(copies: int) -> None:
    async def scenario(disks: Disks) -> None:
        disks.bricks[1].store.flip_bit(random.Random(0))
        assert disks.files()[1] != b"old"
        report = await disks.scrub()
        assert [item.reason for item in report.healed] == ["the data is corrupt on b; check that disk"]
        assert disks.files() == [b"old"] * copies

    run_scenario(scenario, copies)


def test_flipped_bit_with_edited_peer_is_left_unresolved() -> None:
    async def scenario(disks: Disks) -> None:
        disks.bricks[1].store.flip_bit(random.Random(0))
        await disks.edit(0, b"new")
        before = disks.files()
        assert not (await disks.scrub()).clean
        assert disks.files() == before

    run_scenario(scenario)


def test_append_during_scrub_is_not_mistaken_for_corruption() -> None:
    """The scrub does not read the appended bytes."""

    async def scenario(disks: Disks) -> None:
        gfid, brick = await disks.gfid(), disks.bricks[1]
        getxattr = brick.getxattr

        async def append_then_getxattr(call: Call, loc: Loc, name: str | None) -> Any:
            if name == BASELINE_KEY:
                brick.__dict__["getxattr"] = getxattr
                await brick.writev(Call(client=OUT_OF_BAND), Fd(gfid), b" and new", 3)
            return await getxattr(call, loc, name)

        brick.__dict__["getxattr"] = append_then_getxattr
        await disks.scrub()
        assert brick.getxattr == getxattr
        await anyio.sleep(60)
        assert (await disks.scrub()).clean
        assert disks.files() == [b"old and new"] * 2

    run_scenario(scenario)


@pytest.mark.parametrize("earlier", [0, 1, 10**12])
def test_edit_without_newer_mtime_is_not_propagated(earlier: int) -> None:
    """An encrypted container or a tagger preserves the mtime (0). An earlier mtime suggests a restored backup."""

    async def scenario(disks: Disks) -> None:
        old = disks.bricks[1].store.inodes[await disks.gfid()].st.st_mtime_ns
        await disks.edit(1, b"odd", old - earlier)
        assert not (await disks.scrub()).clean
        assert disks.files() == [b"old", b"odd"]

    run_scenario(scenario)


@pytest.mark.parametrize("backup", [True, False])
def test_edited_large_file_is_readable_unless_mtime_went_backwards(
    backup: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The client does not wait for a comparison, yet must not get an old version merely because it is longer."""
    monkeypatch.setattr(examining, "QUICK_BYTES_MAX", 2)

    async def scenario(disks: Disks) -> None:
        old = disks.bricks[1].store.inodes[await disks.gfid()].st.st_mtime_ns
        await disks.edit(1, b"much longer", old - 10**12 if backup else None)
        if backup:
            with pytest.raises(OSError, match="heal --info"):
                await disks.vol.read_bytes("/x")
            assert len((await disks.scrub()).split_brain) == 1
            assert disks.files() == [b"old", b"much longer"]
        else:
            assert await disks.vol.read_bytes("/x") == b"much longer"
            assert (await disks.scrub()).clean
            assert disks.files() == [b"much longer"] * 2

    run_scenario(scenario)


def test_large_file_edited_on_two_replicas_is_unreadable_until_healed(monkeypatch: pytest.MonkeyPatch) -> None:
    """Only the heal reads the file and finds that the edits are identical."""
    monkeypatch.setattr(examining, "QUICK_BYTES_MAX", 2)

    async def scenario(disks: Disks) -> None:
        for copy in (1, 2):
            await disks.edit(copy, b"edited")
        with pytest.raises(OSError, match="heal --info"):
            await disks.vol.read_bytes("/x")
        assert (await disks.vol.heal()).clean
        assert disks.files() == [b"edited"] * 3

    run_scenario(scenario, copies=3)


def test_edit_is_split_brain_after_power_loss_reverts_baseline() -> None:
    """The baseline is older than the file, and must not make an old copy win."""

    async def scenario(disks: Disks) -> None:
        await write_in_place(disks.vol, "/x", b"today")
        await anyio.sleep(60)
        assert (await disks.scrub()).clean
        for brick in disks.bricks:
            brick.store.last_equal.lose()
        await disks.edit(1, b"edited")
        assert len((await disks.scrub()).split_brain) == 1
        assert disks.files() == [b"today", b"edited"]

    run_scenario(scenario)


def test_edit_is_split_brain_if_peer_is_nested_mirror() -> None:
    def top(bricks: Sequence[Translator]) -> Afr:
        below = blame_mirror("below", bricks[:2], self_heal_daemon=False)
        return blame_mirror("mirror", [below, bricks[2]], self_heal_daemon=False)

    async def scenario(disks: Disks) -> None:
        await disks.edit(2, b"edited")
        assert len((await disks.scrub()).split_brain) == 1
        assert disks.files() == [b"old", b"old", b"edited"]

    run_scenario(scenario, copies=3, top=top)


def test_edit_on_unify_replica_is_propagated() -> None:
    def top(bricks: Sequence[Translator]) -> Afr:
        spread = Unify("spread", [bricks[1]], namespace=Memory("names"))
        return blame_mirror("mirror", [bricks[0], spread], self_heal_daemon=False)

    async def scenario(disks: Disks) -> None:
        await disks.edit(1, b"edited")
        assert (await disks.scrub()).clean
        assert disks.files() == [b"edited", b"edited"]

    run_scenario(scenario, top=top)
