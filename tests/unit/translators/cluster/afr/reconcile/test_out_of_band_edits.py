"""Edits past the mirror, on disks in memory: what is followed, and what is none."""

from __future__ import annotations

import random
from collections.abc import Awaitable, Callable, Sequence
from typing import Any

import anyio
import pytest

import volgraph
from volgraph import HealReport, Volume
from volgraph.graph import Call, Fd, Loc, NewAttributes, Translator
from volgraph.graph.xdata import BASELINE_KEY, OUT_OF_BAND
from volgraph.testing import run, simulated
from volgraph.translators import Afr, Memory, Unify
from volgraph.translators.cluster.afr.reconcile import inode as examining
from volgraph.translators.storage.memory import MemoryStore

ROOT = Call()


class Disks:
    """A mirror of files that were equal on all disks a minute ago."""

    def __init__(self, vol: Volume, bricks: Sequence[Memory]) -> None:
        self.vol, self.bricks = vol, bricks

    async def edit(self, copy: int, data: bytes, mtime_ns: int | None = None) -> None:
        """On the disk itself, where the mirror does not see it."""
        brick, gfid = self.bricks[copy], await self.gfid()
        await brick.truncate(Call(client=OUT_OF_BAND), Loc(gfid), 0)
        await brick.writev(Call(client=OUT_OF_BAND), Fd(gfid), data, 0)
        if mtime_ns is not None:
            await brick.setattr(Call(client=OUT_OF_BAND), Loc(gfid), NewAttributes(mtime_ns=mtime_ns))
        await anyio.sleep(60)

    async def gfid(self) -> Any:
        return next(inode.gfid for path, inode in self.bricks[0].store.walk() if path == "/x")

    async def compare(self) -> HealReport:
        return await self.vol.heal(verify=True)

    def files(self) -> list[bytes]:
        return [brick.image()["/x"].content for brick in self.bricks]


def play(
    story: Callable[[Disks], Awaitable[None]],
    copies: int = 2,
    top: Callable[[Sequence[Translator]], Translator] | None = None,
) -> None:
    async def main() -> None:
        bricks = [Memory(name, store=MemoryStore(journal=True)) for name in "abc"[:copies]]
        stack = top(bricks) if top else Afr("mirror", bricks, self_heal_daemon=False)
        async with volgraph.open(stack, seams=simulated(0)) as vol:
            await vol.write_bytes("/x", b"old")
            await anyio.sleep(60)
            disks = Disks(vol, bricks)
            assert (await disks.compare()).clean
            await anyio.sleep(60)
            await story(disks)

    run(main, seed=0)


def test_an_edit_on_one_copy() -> None:
    async def story(disks: Disks) -> None:
        for copy, data in enumerate((b"first", b"other")):
            await disks.edit(copy, data)
            report = await disks.compare()
            assert [item.reason for item in report.healed] == [f"edited on {'ab'[copy]}"]
            assert disks.files() == [data, data]

    play(story)


def test_edits_on_both_copies() -> None:
    async def story(disks: Disks) -> None:
        await disks.edit(0, b"on a")
        await disks.edit(1, b"on b")
        assert len((await disks.compare()).split_brain) == 1
        assert disks.files() == [b"on a", b"on b"]

    play(story)


@pytest.mark.parametrize("alike", [True, False])
def test_edits_on_two_of_three_copies(alike: bool) -> None:
    async def story(disks: Disks) -> None:
        await disks.edit(1, b"edited")
        await disks.edit(2, b"edited" if alike else b"other!")
        report = await disks.compare()
        assert report.clean == alike
        assert disks.files() == ([b"edited"] * 3 if alike else [b"old", b"edited", b"other!"])

    play(story, copies=3)


@pytest.mark.parametrize("copies", [2, 3])
def test_a_flipped_bit(copies: int) -> None:
    async def story(disks: Disks) -> None:
        disks.bricks[1].store.flip_bit(random.Random(0))
        assert disks.files()[1] != b"old"
        report = await disks.compare()
        assert [item.reason for item in report.healed] == ["the data is corrupt on b; check that disk"]
        assert disks.files() == [b"old"] * copies

    play(story, copies)


def test_a_flipped_bit_where_the_other_copy_was_edited() -> None:
    async def story(disks: Disks) -> None:
        disks.bricks[1].store.flip_bit(random.Random(0))
        await disks.edit(0, b"new")
        before = disks.files()
        assert not (await disks.compare()).clean
        assert disks.files() == before

    play(story)


def test_a_file_that_grows_just_before_it_is_compared() -> None:
    """Its new end is not read. That must not look like bytes that no program wrote."""

    async def story(disks: Disks) -> None:
        gfid, brick = await disks.gfid(), disks.bricks[1]
        ask = brick.getxattr

        async def late(call: Call, loc: Loc, name: str | None) -> Any:
            if name == BASELINE_KEY:
                brick.__dict__["getxattr"] = ask
                await brick.writev(Call(client=OUT_OF_BAND), Fd(gfid), b" and new", 3)
            return await ask(call, loc, name)

        brick.__dict__["getxattr"] = late
        await disks.compare()
        assert brick.getxattr == ask
        await anyio.sleep(60)
        assert (await disks.compare()).clean
        assert disks.files() == [b"old and new"] * 2

    play(story)


@pytest.mark.parametrize("earlier", [0, 1, 10**12])
def test_an_edit_with_the_old_time_or_an_earlier_one(earlier: int) -> None:
    """0: an encrypted container, or a tagger, that puts the time back. Else a backup."""

    async def story(disks: Disks) -> None:
        old = disks.bricks[1].store.inodes[await disks.gfid()].st.st_mtime_ns
        await disks.edit(1, b"odd", old - earlier)
        assert not (await disks.compare()).clean
        assert disks.files() == [b"old", b"odd"]

    play(story)


@pytest.mark.parametrize("backup", [True, False])
def test_a_long_file_that_a_client_opens(backup: bool, monkeypatch: pytest.MonkeyPatch) -> None:
    """The client does not wait until it is read. All the same it is not given an old state, only because that is
    longer."""
    monkeypatch.setattr(examining, "QUICK_BYTES_MAX", 2)

    async def story(disks: Disks) -> None:
        old = disks.bricks[1].store.inodes[await disks.gfid()].st.st_mtime_ns
        await disks.edit(1, b"much longer", old - 10**12 if backup else None)
        if backup:
            with pytest.raises(OSError, match="heal --info"):
                await disks.vol.read_bytes("/x")
            assert len((await disks.compare()).split_brain) == 1
            assert disks.files() == [b"old", b"much longer"]
        else:
            assert await disks.vol.read_bytes("/x") == b"much longer"
            assert (await disks.compare()).clean
            assert disks.files() == [b"much longer"] * 2

    play(story)


def test_a_long_file_that_was_edited_alike_on_two_disks_waits_for_a_heal(monkeypatch: pytest.MonkeyPatch) -> None:
    """Only the heal reads it, and finds that the edits are the same."""
    monkeypatch.setattr(examining, "QUICK_BYTES_MAX", 2)

    async def story(disks: Disks) -> None:
        for copy in (1, 2):
            await disks.edit(copy, b"edited")
        with pytest.raises(OSError, match="heal --info"):
            await disks.vol.read_bytes("/x")
        assert (await disks.vol.heal()).clean
        assert disks.files() == [b"edited"] * 3

    play(story, copies=3)


def test_a_loss_of_power_brings_back_what_was_remembered_earlier() -> None:
    """The disk remembers a state that is older than its file. That makes no old copy right."""

    async def story(disks: Disks) -> None:
        await disks.vol.write_bytes("/x", b"today")
        await anyio.sleep(60)
        assert (await disks.compare()).clean
        for brick in disks.bricks:
            brick.store.last_equal.lose()
        await disks.edit(1, b"edited")
        assert len((await disks.compare()).split_brain) == 1
        assert disks.files() == [b"today", b"edited"]

    play(story)


def test_a_copy_that_is_a_mirror_itself_remembers_nothing() -> None:
    def top(bricks: Sequence[Translator]) -> Afr:
        below = Afr("below", bricks[:2], self_heal_daemon=False)
        return Afr("mirror", [below, bricks[2]], self_heal_daemon=False)

    async def story(disks: Disks) -> None:
        await disks.edit(2, b"edited")
        assert len((await disks.compare()).split_brain) == 1
        assert disks.files() == [b"old", b"old", b"edited"]

    play(story, copies=3, top=top)


def test_a_copy_that_is_spread_over_disks_remembers() -> None:
    def top(bricks: Sequence[Translator]) -> Afr:
        spread = Unify("spread", [bricks[1]], namespace=Memory("names"))
        return Afr("mirror", [bricks[0], spread], self_heal_daemon=False)

    async def story(disks: Disks) -> None:
        await disks.edit(1, b"edited")
        assert (await disks.compare()).clean
        assert disks.files() == [b"edited", b"edited"]

    play(story, top=top)
