"""Heals whose current copies differ: no version gains a vote by being copied (rules 41 to 43)."""

import errno
import os

import pytest

from tests.support.cluster.strict_healing import new_stores, strict_volume
from volgraph.graph import Call, Fd, NewAttributes, XattropKind
from volgraph.translators.base import Files
from volgraph.translators.cluster.afr.strict import conflicts, heal_run
from volgraph.translators.cluster.afr.strict.copying import BLOCK_BYTES
from volgraph.translators.cluster.afr.strict.holds import DIRTY_KEY, ONE

pytestmark = [pytest.mark.anyio, pytest.mark.virtual_time]

GOOD, HOLE = b"g" * BLOCK_BYTES, bytes(BLOCK_BYTES)
ROTTEN = b"rot" + GOOD[3:]


async def on_brick(s, name, fop, *args):
    await s.afr.rest()
    fd = Fd((await Files(s.bricks[name]).iatt("/f")).gfid, os.O_RDWR)
    await getattr(s.bricks[name], fop)(Call(pid=-1), fd, *args)


async def leave_stale(s, names="c", has_copy=True):
    """Write two blocks and a tail, which these replicas miss."""
    await s.cut("" if has_copy else names)
    await s.vol.write_bytes("/f", GOOD * 2)
    await s.cut(names)
    async with s.vol.open("/f", "ab") as file:
        await file.write(b"end")
    await s.cut("")


def second_blocks(s):
    names = {GOOD: "good", HOLE: "zeros", ROTTEN: "rot", b"": "none"}
    return [names[bytes(s.tree(name)["/f"][BLOCK_BYTES : 2 * BLOCK_BYTES])] for name in s.bricks]


def saved(s):
    return sorted(bytes(data) for path, data in s.tree("a").items() if ".conflict-" in path)


async def assert_stays_a_conflict(s):
    for verify in False, True, True:
        assert [item.path for item in (await s.vol.heal(verify=verify)).split_brain] == ["/f"]
    assert "conflicts" in await s.codes()


@pytest.mark.slow
@pytest.mark.parametrize(
    ("name", "damage", "has_copy", "expected"),
    [
        ("a", ROTTEN, True, "rot good good"),
        ("b", ROTTEN, True, "good rot good"),
        ("a", ROTTEN, False, "rot good rot"),
        ("a", HOLE, False, "zeros good good"),
    ],
    ids=["sink-like-b", "sink-like-a", "first", "nonzero"],
)
async def test_tie_is_saved_and_completes_the_sink(name, damage, has_copy, expected):
    async with strict_volume() as s:
        await leave_stale(s, has_copy=has_copy)
        await on_brick(s, name, "writev", damage, BLOCK_BYTES)
        await assert_stays_a_conflict(s)
        assert second_blocks(s) == expected.split()
        assert saved(s) == sorted(HOLE + each + bytes(3) for each in (damage, GOOD))
        async with s.vol.open("/f", "ab") as file:
            await file.write(b"!")
        assert s.tree("c")["/f"].endswith(b"end!")

        assert (await s.vol.heal("/f", resolve=f"source={'ab'.replace(name, '')}")).clean
        assert second_blocks(s) == ["good"] * 3
        await s.assert_converged()


@pytest.mark.slow
@pytest.mark.parametrize("decision", ["resolve", "discard"])
async def test_conflict_outlasts_an_outage_that_makes_all_copies_equal(decision):
    async with strict_volume() as s:
        await leave_stale(s, has_copy=False)
        await on_brick(s, "a", "writev", ROTTEN, BLOCK_BYTES)
        await s.vol.heal()
        await s.cut("b")
        await s.vol.chmod("/f", 0o600)
        await s.cut("")
        await assert_stays_a_conflict(s)
        assert (second_blocks(s), len(saved(s))) == (["rot"] * 3, 2)

        if decision == "resolve":
            await s.vol.heal("/f", resolve="source=a")
        else:
            for name in set(await s.vol.listdir("/")) - {"f"}:
                await s.vol.unlink(f"/{name}")
        assert (await s.vol.heal()).clean


async def resolve_to_b_after(s, event, monkeypatch):
    """Make b a minority, and run `event` between the operator's choice and its execution."""

    async def choose_and_wait(*args):
        chosen = await conflicts.choose_source(*args)
        await event()
        return chosen

    await leave_stale(s, has_copy=False)
    await on_brick(s, "a", "writev", ROTTEN, BLOCK_BYTES)
    await s.vol.heal()
    monkeypatch.setattr(heal_run, "choose_source", choose_and_wait)
    return await s.vol.heal("/f", resolve="source=b")


async def test_resolve_fails_if_the_chosen_copy_misses_a_change(monkeypatch):
    async def change_without_b():
        await s.cut("b")
        await s.vol.chmod("/f", 0o600)
        await s.cut("")

    async with strict_volume() as s:
        assert not (await resolve_to_b_after(s, change_without_b, monkeypatch)).clean
        assert "conflicts" in await s.codes()


async def test_resolve_keeps_its_choice_if_all_copies_become_dirty(monkeypatch):
    async def flag_all():
        for name in "abc":
            await on_brick(s, name, "fxattrop", XattropKind.ADD_ARRAY, {DIRTY_KEY: ONE})

    async with strict_volume() as s:
        assert (await resolve_to_b_after(s, flag_all, monkeypatch)).clean
        assert second_blocks(s) == ["good"] * 3


async def test_background_heal_records_a_tie():
    async with strict_volume() as s:
        await leave_stale(s)
        await on_brick(s, "a", "writev", ROTTEN, BLOCK_BYTES)
        s.afr.self_heal_daemon = True
        s.afr.healer.wake()
        await s.afr.healer.rest()
        assert await s.codes() == {"conflicts", "conflict-copies"}


async def test_tie_that_cannot_be_saved_is_still_recorded(caplog):
    async with strict_volume() as s:
        await leave_stale(s)
        await on_brick(s, "a", "writev", ROTTEN, BLOCK_BYTES)
        for name in "abc":
            s.refuse(name, "mknod", errno.ENOSPC)
        await assert_stays_a_conflict(s)
        assert (saved(s), s.tree("c")["/f"][-3:]) == ([], b"end")
        assert "cannot save the disputed blocks" in caplog.text


async def test_repeated_heals_save_a_tie_once():
    async with strict_volume() as s:
        await leave_stale(s)
        await on_brick(s, "a", "writev", ROTTEN, BLOCK_BYTES)
        await s.vol.heal()
        await s.cut("c")
        await s.vol.chmod("/f", 0o600)
        await s.cut("")
        await s.vol.heal()
        assert len(saved(s)) == 2


@pytest.mark.slow
@pytest.mark.parametrize("name", "ab")
async def test_sink_gets_the_longer_of_two_current_copies(name):
    async with strict_volume() as s:
        await leave_stale(s, has_copy=False)
        await on_brick(s, name, "ftruncate", 10)
        await assert_stays_a_conflict(s)
        assert (len(s.tree(name)["/f"]), s.tree("c")["/f"]) == (10, GOOD * 2 + b"end")


async def test_changed_mode_gains_no_vote():
    async with strict_volume() as s:
        await leave_stale(s)
        await on_brick(s, "a", "fsetattr", NewAttributes(0o777))
        await assert_stays_a_conflict(s)
        assert (await Files(s.bricks["b"]).iatt("/f")).mode & 0o777 != 0o777


async def test_majority_of_current_copies_supplies_the_sink_and_repairs_the_loser():
    async with strict_volume(new_stores("abcde")) as s:
        await leave_stale(s, "de", has_copy=False)
        await on_brick(s, "a", "writev", ROTTEN, BLOCK_BYTES)
        assert (await s.vol.heal()).clean
        assert (second_blocks(s), saved(s), s.set_aside("a")) == (["good"] * 5, [], [GOOD + ROTTEN + b"end"])
        await s.assert_converged()


@pytest.mark.slow
async def test_recovery_for_a_write_records_a_tie_among_a_minority():
    async with strict_volume(new_stores("abcde")) as s:
        await leave_stale(s, "de")
        await on_brick(s, "a", "writev", ROTTEN, BLOCK_BYTES)
        await s.cut("c")
        await s.vol.chmod("/f", 0o600)
        await s.cut("")
        await assert_stays_a_conflict(s)
        assert second_blocks(s)[:3] == ["rot", "good", "good"]
