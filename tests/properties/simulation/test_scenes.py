"""`check_consistency` finds a scene that violates a guarantee, and its report shows what happened."""

import asyncio
import errno
from contextlib import suppress
from pathlib import Path

import anyio
import pytest
from hypothesis import Phase, find, given, settings

from tests.support.cases import nightly, soak
from tests.support.rules import blame_mirror
from tests.support.simulation.quorum import Quorum, broken
from volgraph.testing import CheckFailed, SimLivelock, _options, check_consistency, scenes
from volgraph.testing.in_place import write_in_place
from volgraph.testing.simulation.consistency import perform
from volgraph.testing.simulation.outcomes import Done, wrong
from volgraph.testing.simulation.scene import read, text_of
from volgraph.testing.simulation.stores import Files

SPLIT_BRAIN = """
    0   one put x
    10  one loses b;  10  two loses a
    20  one put x;    20  two put x
    30  one finds b;  30  two finds a
    60  one get x
"""


def run_scene(scene, factory=None, *, store=Files, copies=2, seed=0, backend="asyncio"):
    """Run one scene as `check_consistency` does, but return its `Story` even if it has a violation."""
    return perform(read(scene, copies), factory, store, copies, seed, backend)


def no_quorum(copies):
    return blame_mirror("mirror", copies, quorum_type="none")


@pytest.mark.parametrize("backend", ["asyncio", "trio"])
def test_scene_report_shows_split_brain_timeline(backend):
    story = run_scene(SPLIT_BRAIN, no_quorum, backend=backend)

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
            "x=x2  x=x3",
        ]
    )
    assert story.replay.startswith("0 one put x; 10 one loses b; 10 two loses a; 20 one put x;")
    assert story.svg().count("get x: EIO") == 2


@pytest.mark.nightly
def test_failing_scene_of_a_pair_without_quorum_has_no_needless_event():
    with pytest.raises(CheckFailed) as caught:
        check_consistency(no_quorum, examples=1000)

    story = caught.value.timeline
    for needless in story.scene:
        rest = [line for line in story.scene if line is not needless]
        assert not perform(rest, no_quorum, Files, 2, 0).fails_like(story), needless


def test_three_replicas_avoid_split_brain_reproducibly():
    stories = [
        str(run_scene(SPLIT_BRAIN, lambda copies: blame_mirror("mirror", copies), copies=3, seed=4)) for _ in range(2)
    ]

    assert stories[0] == stories[1]
    assert not stories[0].startswith("wrong")


@pytest.mark.parametrize(
    ("scene", "message"),
    [
        ("one put", "'one put': write it like '0 one put x' or '10 a power'"),
        ("now one put x", "start with the time in seconds, such as 10, not 'now'"),
        ("0 five put x", "there is no 'five': a client is one, two, three or four, a disk a or b"),
        ("0 c power", "there is no 'c': a client is one, two, three or four, a disk a or b"),
        ("0 one puts x", "a client does put, get, append, replace, truncate, remove, retries, idles, loses, silent,"),
        ("0 one loses c", "'0 one loses c': name the disk: a or b"),
        ("0 one get x y", "name one key, in letters and digits, such as x"),
        ("0 a explodes", "a disk does power, dies, back, full, room, sick, well, fails, evicts, hangs, exhausted,"),
        ("0 a fails write", "name one fop, such as writev, or writeback"),
        ("0 one clock fast", "give the skew in whole seconds"),
        ("0 a power b", "'power' takes no argument"),
        ("0 one dies b", "'dies' takes no argument"),
    ],
)
def test_scene_syntax_error_names_valid_alternatives(scene, message):
    with pytest.raises(ValueError) as caught:
        check_consistency(no_quorum, replay=f"0 one put x\n{scene}")

    assert message in str(caught.value)


def test_quorum_store_that_does_not_write_back_reads_an_older_value():
    put_on_a = "0 one put x; 1 b full; 1 c full; 2 one put x; 29 b room; 29 c room"
    scene = f"{put_on_a}; 30 two loses c; 31 two get x; 32 three loses a; 33 three get x"

    assert "read x1" in run_scene(scene, store=broken("writing back"), copies=3).wrong
    assert not run_scene(scene, store=Quorum, copies=3).wrong


@pytest.mark.parametrize(
    ("without", "lines"),
    [
        nightly("majority reads", 4),
        ("fsync of the name", 5),
        nightly("writing back", 11),
    ],
)
def test_quorum_store_bug_shrinks_to_small_scene(without, lines):
    with pytest.raises(CheckFailed) as caught:
        check_consistency(store=broken(without), copies=3, examples=1000)

    error = caught.value
    assert len(error.replay.split(";")) <= lines
    assert str(run_scene(error.replay, store=broken(without), copies=3)) == error.report
    assert not run_scene(error.replay, store=Quorum, copies=3).wrong


class AcknowledgesOneCopy(Quorum):
    async def put(self, key, value):
        number, _, _ = max(await self.call_majority(self.read, key))
        version = number + 1, 0, value
        errors = await asyncio.gather(*(self.write(disk, key, version) for disk in self.disks), return_exceptions=True)
        if all(errors):
            raise OSError("no disk has it")


class AcknowledgesEarly(Quorum):
    async def put(self, key, value):
        self.writing = asyncio.gather(super().put(key, value), return_exceptions=True)


@pytest.mark.parametrize(
    "store", [broken("fsync of the name"), broken("majority reads"), AcknowledgesOneCopy, AcknowledgesEarly]
)
def test_short_search_detects_common_store_bugs(store, monkeypatch):
    monkeypatch.setattr("volgraph.testing.simulation.consistency.PLAYS_MAX", 0)

    with pytest.raises(CheckFailed, match=r"read (nothing|\w+) at .* although "):
        check_consistency(store=store, copies=3, examples=10)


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
def test_single_disk_passes_edge_case_scenes(scene):
    assert not run_scene(scene, lambda disks: disks[0], copies=1).wrong


@pytest.mark.parametrize(
    ("acknowledged", "loss", "kind"),
    [(None, 4.5, ""), (None, 2.5, "back"), (None, 6.5, "back"), (3, 4.5, "lost"), (9, 4.5, "")],
)
def test_power_loss_may_undo_only_unacknowledged_put_read_earlier(acknowledged, loss, kind):
    done = [
        Done("one", "put", "x", 0, "x1", 1),
        Done("one", "put", "x", 2, "x2", acknowledged or 3, "" if acknowledged else "EIO"),
        Done("two", "get", "x", 3.5, "x2", 4),
        Done("two", "get", "x", 5, "x1", 6),
    ]
    assert getattr(wrong(done, True, [loss]), "kind", "") == kind


def test_unsynced_directory_entry_is_lost_on_power_loss():
    story = run_scene("0 one put x; 0 a dies; 1 b power", store=broken("fsync of the name"), copies=3)

    assert "last read nothing" in story.wrong
    assert "though 'put x1' was acknowledged at 0." in story.wrong


@pytest.mark.usefixtures("no_generation_updates")
def test_mirror_loses_unsynced_entry_only_if_both_disks_lose_power():
    class Notes:
        def __init__(self, disks):
            (self.volume,) = disks

        async def put(self, key, value):
            async with self.volume.open(key, "wb") as file:
                await file.write(value)
                await file.fsync()

        async def get(self, key):
            return await self.volume.read_bytes(key) if await self.volume.exists(key) else None

    assert not run_scene("0 one put x; 1 a power", no_quorum, store=Notes).wrong
    assert "last read nothing" in run_scene("0 one put x; 1 a power; 1 b power", no_quorum, store=Notes).wrong


@pytest.mark.parametrize("scenes", [2, soak(300)])
def test_correct_quorum_store_passes_and_reports_fault_counts(scenes):
    stats = check_consistency(store=Quorum, copies=3, examples=scenes)

    assert str(stats).startswith(f"{stats.scenes:,} scenes: ")
    assert stats.scenes > scenes
    assert stats.met["puts acknowledged"] >= scenes
    assert stats.met["losses of power"]


@pytest.mark.soak
@pytest.mark.parametrize("strict", [False, True])
def test_mirror_of_three_passes_consistency_check(strict):
    check_consistency(lambda copies: blame_mirror("mirror", copies, strict_reads=strict), copies=3, examples=300)


@given(scenes(copies=3, clients=3, keys=["x", "other"]))
def test_generated_scenes_round_trip_through_parser(scene):
    assert text_of(read(scene, copies=3)) == scene


@pytest.mark.soak
def test_hypothesis_strategy_finds_failing_scene():
    """Shrinking is off: it takes minutes, and would test only Hypothesis."""
    store = broken("majority reads")
    quick = settings(phases=[Phase.generate], max_examples=1000)
    find(scenes(copies=3), lambda scene: bool(run_scene(scene, store=store, copies=3).wrong), settings=quick)


def test_command_line_replay_runs_only_that_scene(monkeypatch):
    monkeypatch.setattr(_options, "replay", "0 one put x")

    assert check_consistency(no_quorum).scenes == 1


def test_command_line_example_limit_warns(monkeypatch):
    monkeypatch.setattr(_options, "examples", 1)

    with pytest.warns(UserWarning, match="limits this check to 1 of 70"):
        limited = check_consistency(store=Quorum, copies=3)

    monkeypatch.undo()
    assert limited == check_consistency(store=Quorum, copies=3, examples=1)


def test_consistency_check_rejects_invalid_arguments():
    with pytest.raises(ValueError, match="copies=0: choose 1 to 9 disks"):
        check_consistency(no_quorum, copies=0, replay="0 one put x")
    with pytest.raises(ValueError, match="copies=0: choose 1 to 9 disks"):
        check_consistency(no_quorum, copies=0)
    with pytest.raises(ValueError, match="examples=0 would try nothing"):
        check_consistency(no_quorum, examples=0)
    with pytest.raises(ValueError, match="nothing to check"):
        check_consistency(copies=3)


class SingleDiskStore:
    """A correct store on one disk, and the base class of the faulty ones."""

    def __init__(self, disks):
        self.disk = disks[0]

    async def put(self, key, value):
        await write_in_place(self.disk, key, value)
        await self.disk.fsync(key)
        await self.disk.fsync("/")

    async def get(self, key):
        return await self.disk.read_bytes(key) if await self.disk.exists(key) else None


def test_unexpected_store_exception_is_reported_with_source_line():
    class Numbers(SingleDiskStore):
        async def get(self, key):
            value = await super().get(key)
            return value and int(value[:3])

    with pytest.raises(CheckFailed) as caught:
        check_consistency(store=Numbers, copies=1, clients=1)

    line = Numbers.get.__code__.co_firstlineno + 2
    assert caught.value.replay == "0 one put x"
    assert caught.value.report.startswith(
        f"violation: get x of last raised ValueError: invalid literal for int() with base 10: b'x1\\x00'"
        f" (test_scenes.py:{line})\n"
    )
    assert isinstance(caught.value.__cause__, ValueError)


def test_oserror_in_task_group_counts_as_failed_operation():
    class ConcurrentStore(SingleDiskStore):
        def __init__(self, disks):
            self.stores = [SingleDiskStore([disk]) for disk in disks]

        async def put(self, key, value):
            async with asyncio.TaskGroup() as tasks:
                for store in self.stores:
                    tasks.create_task(store.put(key, value))

        async def get(self, key):
            return await self.stores[0].get(key)

    story = run_scene("0 one put x; 1 b power; 2 one put x; 9 b back; 20 one put x", store=ConcurrentStore)

    assert not story.wrong
    assert [str(each) for each in story.played.done[:3]] == ["put x1: ok", "put x2: ENOTCONN", "put x3: ok"]


async def in_a_task_group(coroutines):
    async with asyncio.TaskGroup() as tasks:
        for work in coroutines:
            tasks.create_task(work)


async def in_a_timeout(coroutines):
    async with asyncio.timeout(20):
        await in_a_task_group(coroutines)


async def gathered(coroutines):
    await asyncio.wait_for(asyncio.gather(*coroutines), 20)


async def in_a_group_of_anyio(coroutines):
    with anyio.fail_after(20):
        async with anyio.create_task_group() as tasks:
            for work in coroutines:
                tasks.start_soon(lambda work: work, work)


@pytest.mark.parametrize(
    "run_concurrently", [nightly(in_a_task_group), in_a_timeout, gathered, nightly(in_a_group_of_anyio)]
)
def test_client_kill_during_concurrent_disk_writes_is_simulated(run_concurrently):
    class ConcurrentStore(SingleDiskStore):
        synced = True

        def __init__(self, disks):
            super().__init__(disks)
            self.disks = disks

        async def put(self, key, value):
            await run_concurrently([self.write(disk, key, value) for disk in self.disks])

        async def write(self, disk, key, value):
            await disk.write_bytes(f"{key}.new", value)
            await disk.fsync(f"{key}.new")
            await disk.rename(f"{key}.new", key)
            if self.synced:
                await disk.fsync("/")

    class SkipsDirectorySync(ConcurrentStore):
        synced = False

    for milliseconds in range(100, 120, 2):
        scene = f"0 one put x; 0.1 one put x; {milliseconds / 1000} one dies; 3 a power"
        story = run_scene(scene, store=ConcurrentStore)

        assert not story.wrong
        assert story.played.done[1].error == "killed"
        assert "last read nothing" in run_scene(scene, store=SkipsDirectorySync).wrong


def test_timeout_counts_as_failed_operation():
    class TimesOut(SingleDiskStore):
        async def put(self, key, value):
            async with asyncio.timeout(0.001):
                await super().put(key, value)

    assert str(run_scene("0 one put x", store=TimesOut).played.done[0]) == "put x1: TimeoutError"


def test_store_interface_mistakes_get_specific_hints():
    class SyncPut(SingleDiskStore):
        def put(self, key, value): ...

    class ReturnsText(SingleDiskStore):
        async def get(self, key):
            return "x1"

    assert "put() must be async: write `async def put`" in run_scene("0 one put x", store=SyncPut).wrong
    assert (
        "get() must return the bytes that were put, or None, not 'x1'"
        in run_scene("0 one put x", store=ReturnsText).wrong
    )
    with pytest.raises(TypeError, match="as store=SingleDiskStore"):
        check_consistency(SingleDiskStore)
    with pytest.raises(TypeError, match="the factory must return a translator, not None"):
        check_consistency(lambda disks: None)


@pytest.mark.parametrize("scene", ["0 one loses a; 1 one put x", "0 one put x; 1 a full; 2 one put y"])
def test_store_that_retries_without_pause_raises_livelock(monkeypatch, scene):
    class RetriesWithoutPause(SingleDiskStore):
        async def put(self, key, value):
            while True:
                with suppress(OSError):
                    return await super().put(key, value)

    monkeypatch.setattr("volgraph.testing.simulation.consistency.STEPS_MAX", (200, 1000))
    with pytest.raises(SimLivelock, match="wait between attempts") as caught:
        run_scene(scene, store=RetriesWithoutPause, copies=1)

    assert caught.value.__notes__ == [f"in the scene {scene!r}"]


def test_check_fails_when_store_acknowledges_no_put():
    class Refuses:
        def __init__(self, disks): ...

        async def put(self, key, value):
            raise PermissionError(errno.EACCES, "no")

        async def get(self, key): ...

    with pytest.raises(ValueError, match=r"no put was acknowledged.* most failed with EACCES"):
        check_consistency(store=Refuses, examples=1)


def test_invalid_replay_traceback_hides_kit_frames(monkeypatch):
    monkeypatch.setattr(_options, "replay", "power 3 without 3")

    with pytest.raises(ValueError, match="start with the time") as caught:
        check_consistency(store=SingleDiskStore)

    assert [entry.path for entry in caught.traceback.filter(caught)] == [Path(__file__)]


def test_scene_parser_rejects_concatenated_disk_names():
    with pytest.raises(ValueError, match="there is no 'ab'"):
        read("0 ab power", copies=2)


def test_scene_report_lists_directories_created_by_store():
    class Nested(SingleDiskStore):
        async def put(self, key, value):
            await self.disk.mkdir("logs")
            await super().put(key, value)

    assert run_scene("0 one put x", store=Nested, copies=1).played.disks == {"a": "logs/, x=x1"}
