"""An entry that one online replica cannot store is refused. One that was added in its absence is reported."""

import errno

import anyio
import pytest

from tests.support.cluster.name_limits import ADDITIONS, LONG, assert_refused, limited_volume
from tests.support.cluster.strict_healing import new_stores, populate
from volgraph.graph import ROOT_GFID, Loc
from volgraph.testing.in_place import write_in_place
from volgraph.translators import DelayGen
from volgraph.translators.cluster.afr.mirror.changelog import UNSTORABLE_KEY
from volgraph.translators.cluster.afr.strict.unstorable import NOTE_BYTES_MAX, Refusal, pack_note, unpack_note

pytestmark = [pytest.mark.anyio, pytest.mark.virtual_time]


async def reported(s):
    return [each for each in (await s.vol.health()).findings if each.code == "unstorable"]


# --- while the replica is online --------------------------------------------------------------------------------------


@pytest.mark.slow
@pytest.mark.parametrize("addition", ADDITIONS)
@pytest.mark.parametrize(("replicas", "limited"), [("abc", "a"), ("abc", "c"), ("abc", "bc"), ("ab", "a"), ("ab", "b")])
async def test_refused_entry_fails_and_leaves_nothing_behind(replicas, limited, addition):
    async with limited_volume(new_stores(replicas), limited) as s:
        await populate(s.vol)
        before = s.tree("a")
        for _ in range(2):  # the second time, that replica is asked first
            await assert_refused(ADDITIONS[addition](s.vol))
            assert [s.tree(name) for name in replicas] == [before] * len(replicas)
        await anyio.sleep(5)
        await s.assert_converged()


@pytest.mark.parametrize("code", [errno.EILSEQ, errno.EINVAL, errno.EMLINK])
@pytest.mark.parametrize("addition", ["create", "put", "link", "move directory"])
async def test_caller_gets_the_error_of_the_refusing_replica(addition, code):
    async with limited_volume(new_stores(), "c", code) as s:
        await populate(s.vol)
        before = s.tree("a")
        await assert_refused(ADDITIONS[addition](s.vol), code)
        assert [s.tree(name) for name in "abc"] == [before] * 3


@pytest.mark.parametrize("addition", ADDITIONS)
async def test_entry_is_refused_while_another_replica_is_offline(addition):
    async with limited_volume(new_stores(), "c") as s:
        await populate(s.vol)
        before = s.tree("a")
        await s.cut("b")
        await assert_refused(ADDITIONS[addition](s.vol))
        assert s.tree("a") == s.tree("c") == before


async def test_creation_under_an_intent_is_undone():
    async with limited_volume(new_stores(), "c") as s:
        await s.cut("b")
        call = s.afr.replicas.own_call().with_xdata({"gfid-req": s.afr.seams.new_gfid()})
        await assert_refused(s.afr.mkdir(call, Loc(parent=ROOT_GFID, name=LONG.encode()), 0o755, 0))
        assert s.tree("a") == s.tree("c") == s.tree("b")


@pytest.mark.slow
@pytest.mark.parametrize("source", ["/d/e/h", "/d/other"])
@pytest.mark.parametrize("replicas", ["bc", "abc"])
async def test_refused_rename_keeps_the_file_that_it_would_replace(replicas, source):
    async with limited_volume(new_stores(replicas), "") as s:
        await populate(s.vol)
        await write_in_place(s.vol, source, b"source")
        s.links["c"].child.refused = b"g"
        await assert_refused(s.vol.rename(source, "/d/g"))
        assert (await s.vol.heal(verify=True)).clean
        for name in replicas:
            assert (s.tree(name)[source], s.tree(name)["/d/g"]) == (b"source", b"old")


@pytest.mark.slow
@pytest.mark.parametrize("replicas", ["bc", "abc"])
async def test_refusals_do_not_fail_concurrent_changes(replicas):
    def slow(brick):
        return DelayGen(f"slow-{brick.name}", [brick], delay_percentage=100, delay_duration=1000, enable="create,mknod")

    async with limited_volume(new_stores(replicas), "c", below=slow) as s:
        await s.vol.mkdir("/d")
        await s.vol.write_bytes("/d/first", b"")
        async with anyio.create_task_group() as tasks:
            for number in range(20):
                tasks.start_soon(s.vol.write_bytes, f"/d/{number}", b"data")
                tasks.start_soon(assert_refused, s.vol.write_bytes(f"/d/{number}{LONG}", b"data"))
        assert len(await s.vol.listdir("/d")) == 21
        assert s.tree("b") == s.tree("c")


async def test_only_the_first_refusal_reaches_the_other_replicas():
    async with limited_volume(new_stores(), "c") as s:
        await assert_refused(s.vol.mkdir(f"/{LONG}"))
        s.links["a"].watch()
        await assert_refused(s.vol.mkdir(f"/{LONG}"))
        assert "mkdir" not in [moment.fop for moment in s.links["a"].moments]


async def test_refused_name_does_not_cost_its_directory_the_redundancy():
    async with limited_volume(new_stores(), "c") as s:
        await populate(s.vol)
        await assert_refused(ADDITIONS["create"](s.vol))
        await s.cut("a")
        assert await s.vol.read_bytes("/d/e/h") == b"old"


# --- after an outage --------------------------------------------------------------------------------------------------


@pytest.mark.slow
@pytest.mark.parametrize("addition", ADDITIONS)
@pytest.mark.parametrize("replicas", ["ac", "abc"])
async def test_entry_from_an_outage_is_named_until_it_is_renamed_or_removed(replicas, addition):
    stores = new_stores(replicas)
    path = {"symlink target": "/d/link", "move directory": f"/{LONG}"}.get(addition, f"/d/{LONG}")
    async with limited_volume(stores, "c") as s:
        await populate(s.vol)
        await s.cut("c")
        await ADDITIONS[addition](s.vol)
        await s.vol.write_bytes("/d/z", b"later")
        await s.cut("")
        assert not (await s.vol.heal()).clean
        assert s.tree("c")["/d/z"] == b"later"
    async with limited_volume(stores, "c") as s:
        health = await s.vol.health()
        assert (health.verdict, health.findings[0].code, health.findings[0].node) == ("degraded", "unstorable", "c")
        assert path in health.findings[0].message
        await (s.vol.unlink(path) if addition == "symlink target" else s.vol.rename(path, "/d/short"))
        assert not await reported(s)
        assert (await s.vol.heal()).clean
        await s.assert_converged()
        assert all(UNSTORABLE_KEY not in each.xattrs for each in stores["c"].inodes.values())


@pytest.mark.slow
async def test_entries_of_a_large_directory_are_named_in_turn():
    async with limited_volume(new_stores(), "c") as s:
        await s.cut("c")
        for number in range(200):
            await s.vol.mknod(f"/{number}{LONG if number % 20 == 0 else ''}", 0o100600)
        await s.cut("")
        removed = 0
        while not (await s.vol.heal()).clean:
            findings = await reported(s)
            assert findings
            for finding in findings:
                (remove,) = [remedy for remedy in finding.remedies if "rm" in remedy.argv]
                await s.vol.unlink(remove.argv[-1].partition(":")[2])
                removed += 1
        assert removed == 10
        await s.assert_converged()


async def test_following_every_rename_hint_keeps_every_entry():
    async with limited_volume(new_stores(), "c") as s:
        await s.cut("c")
        for name in "12":
            await s.vol.write_bytes(f"/{name}{LONG}", name.encode())
        await s.vol.link(f"/1{LONG}", f"/3{LONG}")
        await s.cut("")
        while not (await s.vol.heal()).clean:
            renames = [remedy.argv for each in await reported(s) for remedy in each.remedies if "mv" in remedy.argv]
            assert renames
            for argv in renames:
                await s.vol.rename(*(word.partition(":")[2] for word in argv[-2:]))
        assert sorted([await s.vol.read_bytes(f"/{name}") for name in await s.vol.listdir("/")]) == [b"1", b"1", b"2"]
        await s.assert_converged()


async def test_note_is_bounded_and_survives_damage():
    refusals = [Refusal(b"%d" % number + b"\xff" * 200, ROOT_GFID, errno.EILSEQ) for number in range(9)]
    note = pack_note(refusals)
    assert len(note) <= NOTE_BYTES_MAX
    assert [*unpack_note(note)] == refusals[:4]
    assert [*unpack_note(note[:-1])] == refusals[:3]
    assert [*unpack_note(b"\x02" + note[1:])] == []
