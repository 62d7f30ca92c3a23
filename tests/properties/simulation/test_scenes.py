"""`play` shows what happens in a scene, and `hunt` finds a scene that breaks a promise."""

import asyncio
import errno
from contextlib import suppress
from pathlib import Path

import anyio
import pytest
from hypothesis import Phase, find, given, settings

from tests.support.cases import soak
from tests.support.simulation.quorum import Quorum, broken
from volgraph.testing import Broken, SimLivelock, _options, hunt, play, scenes
from volgraph.testing.simulation.scene import Done, read, text_of, wrong
from volgraph.translators import Afr

SPLIT_BRAIN = """
    0   one put x
    10  one loses b;  10  two loses a
    20  one put x;    20  two put x
    30  one finds b;  30  two finds a
    60  one get x
"""


def no_quorum(copies):
    return Afr("mirror", copies, quorum_type="none")


@pytest.mark.parametrize("backend", ["asyncio", "trio"])
def test_split_brain_is_shown(backend):
    story = play(SPLIT_BRAIN, no_quorum, backend=backend)

    happened = [line.split(maxsplit=1)[1] for line in str(story).splitlines()[2:]]
    assert story.wrong == "x cannot be read although all disks are back: EIO"
    assert sorted(happened) == sorted(
        [
            "put x1: ok                          |     |",
            "loses b                             |     |",
            "loses a                 |     |",
            "put x2: ok                          |     |",
            "put x3: ok              |     |",
            "finds b                             |     |",
            "finds a                 |     |",
            "get x: EIO                          |     |",
            "get x: EIO  |     |",
            "last                                      x=x2  x=x3",
        ]
    )
    assert story.replay.startswith("0 one put x; 10 one loses b; 10 two loses a; 20 one put x;")
    assert story.svg().count("get x: EIO") == 2


def test_hunt_finds_the_split_brain_by_itself():
    with pytest.raises(Broken) as caught:
        hunt(no_quorum, scenes=1000)

    assert len(caught.value.replay.split(";")) <= 5
    assert "cannot be read although all disks are back" in caught.value.story


def test_three_copies_have_no_split_brain_and_equal_seeds_give_equal_stories():
    stories = [str(play(SPLIT_BRAIN, lambda copies: Afr("mirror", copies), copies=3, seed=4)) for _ in range(2)]

    assert stories[0] == stories[1]
    assert not stories[0].startswith("wrong")


@pytest.mark.parametrize(
    ("scene", "told"),
    [
        ("one put", "'one put': write it like '0 one put x' or '10 a power'"),
        ("now one put x", "start with the time in seconds, such as 10, not 'now'"),
        ("0 five put x", "there is no 'five': a client is one, two, three or four, a disk a or b"),
        ("0 c power", "there is no 'c': a client is one, two, three or four, a disk a or b"),
        ("0 one puts x", "a client does put, get, loses, silent, finds or dies, not 'puts'"),
        ("0 one loses c", "'0 one loses c': name the disk: a or b"),
        ("0 one put x y", "name one key, in letters and digits, such as x"),
        ("0 a explodes", "a disk does power, dies, back, full, room, sick or well, not 'explodes'"),
        ("0 a power b", "'power' takes no argument"),
        ("0 one dies b", "'dies' takes no argument"),
    ],
)
def test_a_wrong_line_is_told_with_what_could_stand_there(scene, told):
    with pytest.raises(ValueError) as caught:
        play(f"0 one put x\n{scene}", no_quorum)

    assert told in str(caught.value)


@pytest.mark.parametrize(
    ("without", "lines"),
    [
        ("most of the disks", 4),
        ("fsync of the name", 5),
        ("writing back", 11),
    ],
)
def test_a_defect_of_a_quorum_is_found_in_a_small_scene(without, lines):
    with pytest.raises(Broken) as caught:
        hunt(store=broken(without), copies=3, scenes=1000)

    error = caught.value
    assert len(error.replay.split(";")) <= lines
    assert str(play(error.replay, store=broken(without), copies=3)) == error.story
    assert not play(error.replay, store=Quorum, copies=3).wrong


class AcknowledgesOneCopy(Quorum):
    async def put(self, key, value):
        number, _, _ = max(await self.ask(self.read, key))
        version = number + 1, 0, value
        errors = await asyncio.gather(*(self.write(disk, key, version) for disk in self.disks), return_exceptions=True)
        if all(errors):
            raise OSError("no disk has it")


class AcknowledgesEarly(Quorum):
    async def put(self, key, value):
        self.writing = asyncio.gather(super().put(key, value), return_exceptions=True)


@pytest.mark.parametrize(
    "store", [broken("fsync of the name"), broken("most of the disks"), AcknowledgesOneCopy, AcknowledgesEarly]
)
def test_the_first_scenes_show_the_best_known_faults(store, monkeypatch):
    monkeypatch.setattr("volgraph.testing.simulation.consistency.PLAYS_MAX", 0)
    monkeypatch.setattr(
        "volgraph.testing.simulation.consistency.draw", lambda *_: pytest.fail("it needs a drawn scene")
    )

    with pytest.raises(Broken, match=r"read (nothing|[xy]1) at .* although 'put [xy][123]' was acknowledged"):
        hunt(store=store, copies=3)


@pytest.mark.parametrize(
    "scene",
    [
        pytest.param("0 one put x; 0.01 two put x; 0.03 two dies", id="two clients make the file"),
        pytest.param("2 two put x; 2.02 two dies; 16 two get x; 17 a power", id="a put is read before it is synced"),
        pytest.param(
            "0 one put x; " * 8 + "1 two silent a; 2 two put x; 3 one put x; 5 two finds a", id="the ninth put is last"
        ),
    ],
)
def test_a_bare_disk_keeps_its_promises(scene):
    assert not play(scene, lambda disks: disks[0], copies=1).wrong


@pytest.mark.parametrize(
    ("acknowledged", "loss", "kind"),
    [(None, 4.5, ""), (None, 2.5, "back"), (None, 6.5, "back"), (3, 4.5, "lost"), (9, 4.5, "")],
)
def test_a_loss_of_power_excuses_only_a_put_that_was_not_acknowledged_and_read_before(acknowledged, loss, kind):
    done = [
        Done("one", "put", "x", 0, "x1", 1),
        Done("one", "put", "x", 2, "x2", acknowledged or 3, "" if acknowledged else "EIO"),
        Done("two", "get", "x", 3.5, "x2", 4),
        Done("two", "get", "x", 5, "x1", 6),
    ]
    assert getattr(wrong(done, True, [loss]), "kind", "") == kind


def test_a_name_that_was_not_synced_is_lost_with_the_power():
    story = play("0 one put x; 0 a dies; 1 b power", store=broken("fsync of the name"), copies=3)

    assert "last read nothing" in story.wrong
    assert "though 'put x1' was acknowledged at 0." in story.wrong


@pytest.mark.usefixtures("no_milestones")
def test_a_program_on_one_volume_loses_a_name_that_it_has_not_synced():
    class Notes:
        def __init__(self, disks):
            (self.volume,) = disks

        async def put(self, key, value):
            async with self.volume.open(key, "wb") as file:
                await file.write(value)
                await file.fsync()

        async def get(self, key):
            return await self.volume.read_bytes(key) if await self.volume.exists(key) else None

    assert not play("0 one put x; 1 a power", no_quorum, store=Notes).wrong
    assert "last read nothing" in play("0 one put x; 1 a power; 1 b power", no_quorum, store=Notes).wrong


@pytest.mark.parametrize("scenes", [8, soak(1000)])
def test_a_quorum_that_is_right_is_clean_and_the_search_tells_what_it_met(scenes):
    hunted = hunt(store=Quorum, copies=3, scenes=scenes)

    assert str(hunted).startswith(f"{scenes} scenes: ")
    assert hunted.met["puts acknowledged"] >= scenes
    assert hunted.met["losses of power"]


@pytest.mark.soak
@pytest.mark.parametrize("strict", [False, True])
def test_a_mirror_of_three_is_clean(strict):
    hunt(lambda copies: Afr("mirror", copies, strict_reads=strict), copies=3, scenes=1000)


@given(scenes(copies=3, clients=3, keys=["x", "other"]))
def test_hypothesis_draws_scenes_that_can_be_played(scene):
    assert text_of(read(scene, copies=3)) == scene


@pytest.mark.soak
def test_hypothesis_finds_a_scene_that_breaks_a_promise():
    """It is not made smaller: that takes minutes, and is the business of Hypothesis."""
    store = broken("most of the disks")
    quick = settings(phases=[Phase.generate], max_examples=1000)
    find(scenes(copies=3), lambda scene: bool(play(scene, store=store, copies=3).wrong), settings=quick)


def test_a_replay_from_the_command_line_is_played_alone(monkeypatch):
    monkeypatch.setattr(_options, "replay", "0 one put x")

    assert hunt(no_quorum).scenes == 1


def test_a_search_that_the_command_line_cuts_short_says_so(monkeypatch):
    monkeypatch.setattr(_options, "examples", 2)

    with pytest.warns(UserWarning, match="limits this check to 2 of 200"):
        assert hunt(store=Quorum, copies=3).scenes == 2


def test_a_search_says_what_it_needs():
    with pytest.raises(ValueError, match="copies=0: choose 1 to 9 disks"):
        play("", no_quorum, copies=0)
    with pytest.raises(ValueError, match="copies=0: choose 1 to 9 disks"):
        hunt(no_quorum, copies=0)
    with pytest.raises(ValueError, match="scenes=0 would try nothing"):
        hunt(no_quorum, scenes=0)
    with pytest.raises(ValueError, match="nothing to check"):
        hunt(copies=3)


class Kept:
    """A right store on one disk, for others to go wrong."""

    def __init__(self, disks):
        self.disk = disks[0]

    async def put(self, key, value):
        await self.disk.write_bytes(key, value)
        await self.disk.fsync(key)
        await self.disk.fsync("/")

    async def get(self, key):
        return await self.disk.read_bytes(key) if await self.disk.exists(key) else None


def test_an_error_that_is_no_refusal_is_found_and_told_with_its_line():
    class Numbers(Kept):
        async def get(self, key):
            value = await super().get(key)
            return value and int(value[:3])

    with pytest.raises(Broken) as caught:
        hunt(store=Numbers, copies=1, clients=1)

    line = Numbers.get.__code__.co_firstlineno + 2
    assert caught.value.replay == "0 one put x"
    assert caught.value.story.startswith(
        f"violation: get x of last raised ValueError: invalid literal for int() with base 10: b'x1\\x00'"
        f" (test_scenes.py:{line})\n"
    )
    assert isinstance(caught.value.__cause__, ValueError)


def test_a_refusal_in_a_task_group_is_a_refusal():
    class AtOnce(Kept):
        def __init__(self, disks):
            self.stores = [Kept([disk]) for disk in disks]

        async def put(self, key, value):
            async with asyncio.TaskGroup() as tasks:
                for store in self.stores:
                    tasks.create_task(store.put(key, value))

        async def get(self, key):
            return await self.stores[0].get(key)

    story = play("0 one put x; 1 b power; 2 one put x; 9 b back; 20 one put x", store=AtOnce)

    assert not story.wrong
    assert [str(each) for each in story.played.done[:3]] == ["put x1: ok", "put x2: ENOTCONN", "put x3: ok"]


async def in_a_task_group(works):
    async with asyncio.TaskGroup() as tasks:
        for work in works:
            tasks.create_task(work)


async def in_a_timeout(works):
    async with asyncio.timeout(20):
        await in_a_task_group(works)


async def gathered(works):
    await asyncio.wait_for(asyncio.gather(*works), 20)


async def in_a_group_of_anyio(works):
    with anyio.fail_after(20):
        async with anyio.create_task_group() as tasks:
            for work in works:
                tasks.start_soon(lambda work: work, work)


@pytest.mark.parametrize("at_once", [in_a_task_group, in_a_timeout, gathered, in_a_group_of_anyio])
def test_a_client_may_die_while_its_store_writes_all_disks_at_once(at_once):
    class AtOnce(Kept):
        synced = True

        def __init__(self, disks):
            super().__init__(disks)
            self.disks = disks

        async def put(self, key, value):
            await at_once([self.write(disk, key, value) for disk in self.disks])

        async def write(self, disk, key, value):
            await disk.write_bytes(f"{key}.new", value)
            await disk.fsync(f"{key}.new")
            await disk.rename(f"{key}.new", key)
            if self.synced:
                await disk.fsync("/")

    class Forgets(AtOnce):
        synced = False

    for milliseconds in range(100, 120, 2):
        scene = f"0 one put x; 0.1 one put x; {milliseconds / 1000} one dies; 3 a power"
        story = play(scene, store=AtOnce)

        assert not story.wrong
        assert story.played.done[1].error == "killed"
        assert "last read nothing" in play(scene, store=Forgets).wrong


def test_a_timeout_is_a_refusal():
    class Impatient(Kept):
        async def put(self, key, value):
            async with asyncio.timeout(0.001):
                await super().put(key, value)

    assert str(play("0 one put x", store=Impatient).played.done[0]) == "put x1: TimeoutError"


def test_a_store_that_is_written_wrongly_is_told_how():
    class Plain(Kept):
        def put(self, key, value): ...

    class Text(Kept):
        async def get(self, key):
            return "x1"

    assert "put() must be async: write `async def put`" in play("0 one put x", store=Plain).wrong
    assert "get() must return the bytes that were put, or None, not 'x1'" in play("0 one put x", store=Text).wrong
    with pytest.raises(TypeError, match="as store=Kept"):
        hunt(Kept)
    with pytest.raises(TypeError, match="the factory must return a translator, not None"):
        hunt(lambda disks: None)


@pytest.mark.parametrize("scene", ["0 one loses a; 1 one put x", "0 one put x; 1 a full; 2 one put y"])
def test_a_store_that_tries_again_without_a_pause_is_stopped(monkeypatch, scene):
    class Hurries(Kept):
        async def put(self, key, value):
            while True:
                with suppress(OSError):
                    return await super().put(key, value)

    monkeypatch.setattr("volgraph.testing.simulation.consistency.STEPS_MAX", (200, 5000))
    with pytest.raises(SimLivelock, match="wait between attempts") as caught:
        play(scene, store=Hurries, copies=1)

    assert caught.value.__notes__ == [f"in the scene {scene!r}"]


def test_a_store_that_never_acknowledges_anything_proves_nothing():
    class Refuses:
        def __init__(self, disks): ...

        async def put(self, key, value):
            raise PermissionError(errno.EACCES, "no")

        async def get(self, key): ...

    with pytest.raises(ValueError, match=r"no put was acknowledged.* most failed with EACCES"):
        hunt(store=Refuses, scenes=3)


def test_a_wrong_replay_is_shown_at_the_hunt_and_not_inside_of_it(monkeypatch):
    monkeypatch.setattr(_options, "replay", "power 3 without 3")

    with pytest.raises(ValueError, match="start with the time") as caught:
        hunt(store=Kept)

    assert [entry.path for entry in caught.traceback.filter(caught)] == [Path(__file__)]


def test_two_disk_names_in_one_word_are_not_a_disk():
    with pytest.raises(ValueError, match="there is no 'ab'"):
        read("0 ab power", copies=2)


def test_a_store_may_create_directories():
    class Nested(Kept):
        async def put(self, key, value):
            await self.disk.mkdir("logs")
            await super().put(key, value)

    assert play("0 one put x", store=Nested, copies=1).played.disks == {"a": "logs/, x=x1"}
