"""Each operation and fault of a scene does what the reference says, and a report shows it."""

import errno
import re
from functools import partial
from xml.etree import ElementTree

import attrs
import pytest

from tests.support.rules import blame_mirror
from tests.support.simulation.quorum import Quorum
from volgraph import Translator
from volgraph.testing import CheckFailed, check_consistency
from volgraph.testing.simulation.consistency import perform
from volgraph.testing.simulation.scene import PARTIAL_LOSSES, read
from volgraph.testing.simulation.stores import Files
from volgraph.translators import Afr

recommended = partial(Afr.recommended, "mirror")


def disk(disks):
    return disks[0]


def above_disk(plugin):
    return lambda disks: plugin("plugin", disks)


def play(scene, factory, copies=2, seed=0):
    """Return the story of a scene, even if it has a violation."""
    return perform(read(scene, copies), factory, Files, copies, seed, "asyncio")


def outcomes(scene, factory=disk, copies=1):
    story = play(scene, factory, copies=copies)
    assert not story.wrong
    return [str(done) for done in story.played.done]


@pytest.mark.parametrize(("factory", "copies"), [(disk, 1), (recommended, 3)])
def test_get_shows_each_kind_of_change(factory, copies):
    steps = [
        "append d/e/x",
        "append d/e/x 200K zeros",
        "replace d/e/x 5K zeros",
        "truncate d/e/x",
        "append d/e/x",
        "remove d/e/x",
    ]
    scene = "; ".join(f"{2 * at} one {step}; {2 * at + 1} two get d/e/x" for at, step in enumerate(steps))

    story = play(scene, factory, copies=copies)

    seen = [done.seen.replace("d/e/", "") for done in story.played.done if done.does == "get"]
    assert seen == ["x1", "x1 x2", "x3", "nothing", "x4", "nothing", "nothing"]
    assert (story.wrong, story.played.disks["a"]) == ("", "nothing")


@pytest.mark.parametrize(
    ("fault", "put", "seen"),
    [
        ("a sick before writev", "EIO", "x1"),
        ("a sick before fsync", "EIO", "x2"),
        ("a sick before writev 2", "ok", "x2"),
        ("a short before writev", "ok", "x2"),
        ("a dies before writev", "ENOTCONN", "x1"),
        ("a dies after writev", "ENOTCONN", "x2"),
        ("a power after writev", "ENOTCONN", "x1"),
        ("a power after fsync", "ENOTCONN", "x2"),
        ("one loses a before writev", "ENOTCONN", "x1"),
        ("one loses a after writev", "ENOTCONN", "x2"),
        ("two loses a before writev", "ok", "x2"),
        ("one dies before writev", "killed", "x1"),
        ("one dies after writev", "killed", "x2"),
        ("a power before writev; 1.5 a back", "ok", "x2"),
        ("a fails writeback before fsync; 3 a well; 4 a evicts", "EIO", "x1"),
        ("a dies after writev; 3 a power", "ENOTCONN", "x1"),
    ],
)
def test_fault_strikes_at_its_call(fault, put, seen):
    assert outcomes(f"0 one put x; 1 {fault}; 2 one put x")[1:] == [f"put x2: {put}", f"get x: {seen}"]


@pytest.mark.parametrize(
    ("fault", "end", "seen"),
    [("a hangs before writev", "a well", "x1"), ("one silent a after writev", "one finds a", "x2")],
)
def test_other_client_continues_while_a_call_is_held(fault, end, seen):
    _, put, get, last = play(f"0 one put x; 1 {fault}; 2 one put x; 3 two get x; 9 {end}", disk, copies=1).played.done

    assert get.returned < 4 < 9 < put.returned < 10
    assert (put.acked, get.value, last.value) == (True, seen, "x2")


@pytest.mark.parametrize("end", ["", "; 5 a power", "; 5 one dies"])
def test_held_call_does_not_stop_the_scene(end):
    assert outcomes(f"0 one put x; 1 a hangs before fsync; 2 one put y{end}")[2] == "get x: x1"


@pytest.mark.parametrize("other", ["two pauses", "a hangs before link"])
@pytest.mark.parametrize("fault", ["a power before fsync", "a hangs before fsync"])
def test_fault_waits_for_a_late_call_whatever_else_is_held(fault, other):
    faults = play(f"0 {fault}; 0 {other}; 100 one put x", disk, copies=1).played.faults

    assert faults[-1].trigger.fop == "fsync"


@pytest.mark.parametrize("changes", ["2 one append x; 2 two append x", "2 one put x; 2 two put x; 3 a fails writeback"])
def test_nothing_excuses_a_split_brain_of_acknowledged_changes(changes):
    story = play(f"1 one loses b; 1 two loses a; {changes}", partial(blame_mirror, "mirror", quorum_type="none"))

    assert story.kind == "unreadable"


@pytest.mark.parametrize("kept", PARTIAL_LOSSES)
def test_partial_power_loss_keeps_some_unsynced_data(kept):
    scene = f"0 one append x; 1 a power {kept} before fsync; 2 one append x 5K"

    stories = [play(scene, disk, copies=1, seed=seed) for seed in range(5)]

    assert not any(story.wrong for story in stories)
    assert {story.played.done[-1].seen for story in stories} - {"x1"}


def test_call_that_fails_after_its_effect_keeps_its_connection():
    scene = "0 one put x; 1 a sick after writev; 2 one put x; 2.5 one get x"

    assert outcomes(scene)[1:3] == ["put x2: ENOTCONN", "get x: x2"]


def test_retry_repeats_only_a_failed_operation_with_its_value():
    scene = "0 a sick before writev; 1 one put x; 2 one retries; 3 one retries; 4 a sick; 5 one append y; 6 one retries"

    assert outcomes(scene)[:4] == ["put x1: EIO", "put x1: ok", "append y1: EIO", "get x: x1"]


class IgnoresShortWrites(Translator):
    async def writev(self, call, fd, data, *args):
        return attrs.evolve(await self.child.writev(call, fd, data, *args), count=len(data))


class IgnoresShortReads(Translator):
    async def readv(self, call, fd, size, *args):
        reply = await self.child.readv(call, fd, size, *args)
        return attrs.evolve(reply, end=len(reply.data) < size)


class RetriesWrites(Translator):
    async def writev(self, *args):
        try:
            reply = await self.child.writev(*args)
            await self.child.fstat(*args[:2])
        except OSError:
            return await self.child.writev(*args)
        return reply


@pytest.mark.parametrize("bug", [IgnoresShortWrites, IgnoresShortReads, RetriesWrites])
def test_default_search_finds_and_shrinks_a_mishandled_reply(bug):
    with pytest.raises(CheckFailed) as caught:
        check_consistency(above_disk(bug), copies=1)

    assert len(caught.value.replay.split(";")) <= 4
    assert check_consistency(disk, copies=1, replay=caught.value.replay).scenes == 1


def test_timeline_shows_new_operations_and_only_the_faults_that_struck():
    scene = (
        "0 one append x; 1 a power torn before rename; 1 a sick before link; 2 one replace y; 3 a back; 9 two remove x"
    )

    story = play(scene, disk, copies=1)

    for label in ("append x1: ok", "replace y1: ENOTCONN", "POWER LOST torn before rename", "remove x: ok"):
        assert label in str(story)
        assert label in story.svg()
    assert "SICK" not in str(story)
    assert [shape.get("class") for shape in ElementTree.fromstring(story.svg())].count("put") == 3


@pytest.mark.parametrize(
    ("scene", "message"),
    [
        ("0 one put x 5", "only a size may follow"),
        ("0 one get x 5K", "name one key"),
        ("0 one put /x", "such as x or d/x"),
        ("0 a power half", "prefix, subset, torn or sizes"),
        ("0 a short after writev", "only power, dies, loses, sick or silent can strike after a call"),
        ("0 a sick after inodelk", "only a change or a sync can fail after its effect"),
        ("0 a power before", "name one fop"),
        ("0 a power before write", "name one fop"),
        ("0 a power before writev 0", "name one fop"),
        ("0 a short before fsync", "can be short"),
        ("0 a hangs before lookup", "a lookup cannot hang"),
        ("0 one put x; 1 one append x", "one size and no appends"),
        ("0 one put x; 1 one replace x 5K", "one size and no appends"),
        ("0 one put d; 1 one put d/x", "cannot also be a directory"),
    ],
)
def test_invalid_scene_names_what_is_expected(scene, message):
    with pytest.raises(ValueError, match=message):
        read(scene, copies=1)


def test_key_may_be_called_like_a_trigger():
    assert outcomes("0 one put before; 1 one get after")[:2] == ["put before1: ok", "get after: nothing"]


class Removes(Quorum):
    async def remove(self, key):
        await self.put(key, b"")


class RemovesFromReachableDisks(Quorum):
    async def remove(self, key):
        async def unlink(disk):
            for name in await disk.listdir("/"):
                if name.startswith(f"{key}."):
                    await disk.unlink(name)
            await disk.fsync("/")

        await self.call_majority(unlink)


def test_store_gets_removals_only_if_it_has_the_method():
    assert "remove" in str(check_consistency(store=lambda disks: Removes(disks), copies=3, examples=1))
    assert "remove" not in str(check_consistency(store=Quorum, copies=3, examples=1))
    with pytest.raises(ValueError, match="the store cannot 'remove'"):
        check_consistency(store=Quorum, copies=3, replay="0 one remove x")


@pytest.mark.nightly
def test_default_search_finds_a_store_that_resurrects_a_key():
    with pytest.raises(CheckFailed) as caught:
        check_consistency(store=RemovesFromReachableDisks, copies=3)

    key = re.match(r"violation: \w+ read (\D+)\d+ at", str(caught.value))[1]
    assert f" remove {key}" in caught.value.replay
    assert check_consistency(store=Removes, copies=3, replay=caught.value.replay).scenes == 1


def test_result_names_the_faults_and_an_operation_that_never_succeeded():
    class NoRename(Translator):
        async def rename(self, *args):
            raise OSError(errno.EOPNOTSUPP, "no")

    scene = "0 one put x; 1 one replace x; 2 a sick before open; 2 a sick before link; 3 one put x; 4 a power"

    _, acknowledged, faults, warning = str(check_consistency(above_disk(NoRename), copies=1, replay=scene)).splitlines()

    assert acknowledged == "acknowledged: put 1 of 2, replace 0 of 1"
    assert faults == "faults: power 1, sick at a call 1"
    assert warning.startswith("warning: no replace succeeded")


class Log:
    """Stores each put in a numbered file, and compacts once there are 16 of them."""

    def __init__(self, disks):
        (self.disk,) = disks

    async def names(self):
        return sorted(name for name in await self.disk.listdir("/") if name[0].isdigit())

    async def put(self, key, value):
        names = await self.names()
        if len(names) >= 16:
            await self.disk.fsync("/")
            for name in self.obsolete(names):
                await self.disk.unlink(name)
        await self.disk.put(f"{int(names[-1][:6]) + 1 if names else 0:06}{key}", value)

    def obsolete(self, names):
        newest = {name[6:]: name for name in names}
        return [name for name in names if name not in newest.values()]

    async def get(self, key):
        names = [name for name in await self.names() if name[6:] == key]
        return await self.disk.read_bytes(names[-1]) if names else None


@pytest.mark.nightly
def test_default_search_finds_a_compaction_that_drops_other_keys():
    class Forgets(Log):
        def obsolete(self, names):
            return names[:-1]

    with pytest.raises(CheckFailed) as caught:
        check_consistency(store=Forgets, copies=1, clients=1)

    assert len(caught.value.replay.split(";")) < 25
    assert check_consistency(store=Log, copies=1, clients=1, replay=caught.value.replay).scenes == 1
