"""features/follow under failures: the target holds only whole versions, and the next round converges.

Every state that the history lists restores exactly, and no damaged object leads to a wrong restore that claims success.
"""

import math
import stat
from contextlib import suppress
from itertools import count, pairwise, product
from pathlib import PurePosixPath

import anyio
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from tests.support.cases import soak_except
from tests.support.clock import backend_options
from tests.support.follow import Site, contents_of, tree_of
from volgraph.graph.admin import Healable
from volgraph.graph.healing import HealRequest
from volgraph.testing.in_place import write_in_place
from volgraph.translators import Memory
from volgraph.translators.common.encryption import new_key_file
from volgraph.translators.features.follow import store
from volgraph.translators.storage.memory import MemoryStore

KEEP = 4 * 3600
STABLE_SECONDS, UNTHINNED_SECONDS = 610, 3600
TARGETS = list(product(("bucket", "volume"), (False, True)))
"""The kind of each target, and whether it is encrypted."""


@pytest.fixture(scope="module")
def key_file(tmp_path_factory):
    path = tmp_path_factory.mktemp("follow") / "key"
    path.write_bytes(new_key_file())
    return str(path)


def run(work, *args):
    return anyio.run(work, *args, backend_options=backend_options("asyncio"))


async def assert_converges(site, volume):
    """After one round a restore equals the volume. Once the history has expired, the target has nothing else."""
    site.link.restore()
    report = await volume.heal()
    assert report.clean, report.items
    expected = await tree_of(volume)
    tree, restored = await site.restored()
    assert (tree, restored.notes) == (expected, [])
    assert (await volume.check_offsite()).notes == []
    if keep := site.options["keep"]:
        await anyio.sleep(keep + 1)
        assert (await volume.heal()).clean
        assert (await site.restored())[0] == expected
    files = {key: data for key, data in (await site.objects()).items() if not key.startswith(store.META)}
    wanted = contents_of(expected)
    if site.options["key_file"]:
        assert len(set(wanted.values())) <= len(files) <= len(wanted)
    else:
        assert sorted(files.values()) == sorted(wanted.values())
        assert all(files.get(path[1:]) == data for path, data in wanted.items() if store.own_key(path[1:].encode()))


async def listed_states(site):
    """Restore each state that the target lists, and return it with its tree."""
    points, states = [], []
    async with site.open_over(Memory("new")) as volume:
        with suppress(FileNotFoundError):
            points = await volume.list_offsite()
    for point in points:
        tree, report = await site.restored(as_of=point.time)
        interrupted = [store.OTHER.encode()] if point is points[-1] else []
        size = sum(map(len, contents_of(tree).values()))
        for path in (note.path.decode() for note in report.notes if note.path not in interrupted):
            size += await size_below_a_file(site, point, tree, path)
        assert (report.time, report.pending, size) == (point.time, point.pending, point.bytes)
        states.append((point, tree))
    return states


async def size_below_a_file(site, point, tree, path):
    """An incomplete state may have a file and a directory of one name. Its entries must then be restorable singly."""
    above = next(str(each) for each in PurePosixPath(path).parents if str(each) in tree)
    assert point.pending, (point, path)
    assert not stat.S_ISDIR(tree[above]["mode"]), (point, path)
    single, _ = await site.restored(path=path, as_of=point.time, to="/")
    return len(single[f"/{PurePosixPath(path).name}"].get("data", b""))


class Rounds:
    """The model of the history: the tree that the volume had during each round."""

    def __init__(self, site):
        self._site, self._trees, self._restored = site, {}, {}
        self._finished = []

    async def run(self, volume):
        """Run a round, which the link may cut."""
        await anyio.sleep(1)
        began = volume.graph.seams.clock.time_ns() / 1e9
        self._trees[began] = await tree_of(volume)
        if (await volume.heal()).clean:
            self._finished.append(began)
        await anyio.sleep(1)

    async def assert_history(self):
        """A complete state is the tree of its round, any other has only real versions, and none ever changes."""
        self._site.link.restore()
        if not (keep := self._site.options["keep"]):
            return
        states = await listed_states(self._site)
        for point, tree in states:
            trees = [each for began, each in self._trees.items() if began <= point.time]
            assert point.pending or tree == trees[-1], point
            assert set(contents_of(tree).values()) <= {data for each in trees for data in contents_of(each).values()}
            assert contents_of(tree) == self._restored.setdefault(point.time, contents_of(tree))
        complete = [tree for point, tree in states if not point.pending]
        for began, ended in pairwise([*self._trees, math.inf]):
            age = max(self._trees) - ended
            is_promised = age < (keep if ended - began > STABLE_SECONDS else UNTHINNED_SECONDS) - 10
            assert self._trees[began] in complete or not (is_promised and began in self._finished)


# --- each request of a round fails ------------------------------------------------------------------------------------


async def first_changes(volume):
    for path in ("/dir", "/was-dir"):
        await volume.mkdir(path)
    for path in ("/kept", "/edited", "/removed", "/dir/f", "/log", "/was-file", "/was-dir/f", "/odd."):
        await volume.write_bytes(path, f"{path} 1".encode())


async def later_changes(volume):
    await write_in_place(volume, "/edited", b"/edited 2, longer")
    await volume.unlink("/removed")
    await volume.rename("/dir", "/moved")
    await volume.rename("/log", "/log.1")
    await volume.write_bytes("/log", b"/log 2")
    await volume.unlink("/was-file")
    await volume.mkdir("/was-file")
    await volume.rename("/was-dir/f", "/was-file/f")
    await volume.rmdir("/was-dir")
    await volume.rename("/odd.", "/was-dir")
    await volume.symlink("kept", "/symlink")


async def aged_history(volume, rounds):
    """Leave the next round a version to expire and one to thin."""
    for number, seconds in enumerate((0, KEEP - 1000, 0, UNTHINNED_SECONDS)):
        await write_in_place(volume, "/edited", b"/edited 0.%d" % number)
        await rounds.run(volume)
        await anyio.sleep(seconds)


async def cut_round(site, is_first, cut_at, with_effect):
    """Kill a round at one request, restore, and run another process. Return whether the round got that far."""
    disk, rounds = MemoryStore(), Rounds(site)
    async with site.open_over(Memory("m", store=disk)) as volume:
        await first_changes(volume)
        before = {}
        if not is_first:
            await (aged_history(volume, rounds) if site.options["keep"] else rounds.run(volume))
            before = contents_of(await tree_of(volume))
            await later_changes(volume)
        after = contents_of(await tree_of(volume))
        site.link.cut(cut_at, with_effect)
        await rounds.run(volume)
        if site.link.requests.total() < cut_at:
            return False
    site.link.restore()
    if site.kind == "volume" and cut_at % 2:
        site.target_store.lose("synced", None)  # the server loses power too
    try:
        tree, _ = await site.restored()
    except FileNotFoundError:
        assert is_first
    else:
        restored = contents_of(tree)
        assert set(restored.values()) <= {*before.values(), *after.values()}
        assert all(path in restored for path in before.keys() & after.keys())
        assert is_first or b"/dir/f 1" in restored.values()  # a renamed file is never without a row
    await rounds.assert_history()
    async with site.open_over(Memory("m", store=disk)) as volume:
        await rounds.run(volume)
        await rounds.assert_history()
        await assert_converges(site, volume)
    return True


@pytest.mark.parametrize(
    ("kind", "encrypted", "is_first", "with_effect", "keep"),
    soak_except(
        product(("bucket", "volume"), *[(False, True)] * 3, (0, KEEP)),
        ci=[("bucket", True, False, True, 0)],
        nightly=[
            ("bucket", False, False, False, 0),
            ("bucket", False, False, True, KEEP),
            ("bucket", True, True, True, 0),
        ],
    ),
)
def test_offsite_copy_recovers_from_interruption_at_any_request(
    kind, encrypted, is_first, with_effect, keep, key_file, monkeypatch
):
    monkeypatch.setattr(store, "SEGMENTS_BEFORE_SNAPSHOT", 2)
    monkeypatch.setattr(store, "SEGMENT_BYTES", 1500)
    options = {"key_file": key_file if encrypted else None, "keep": keep}

    last = next(at for at in count(1) if not run(cut_round, Site(kind, **options), is_first, at, with_effect))

    assert last > 10


# --- random changes, crashes and rounds -------------------------------------------------------------------------------

paths = st.sampled_from(["/a", "/b", "/c.", "/a/a", "/a/b", "/b/a", "/a/a/a"])
writes = st.tuples(st.just("write_bytes"), paths)
changes = st.one_of(
    writes,
    writes.map(tuple),
    st.tuples(st.sampled_from(["mkdir", "unlink", "rmtree", "chmod"]), paths),
    st.tuples(st.sampled_from(["rename", "rename", "link", "symlink"]), paths, paths),
)
steps = st.one_of(
    changes,
    st.tuples(st.just("wait"), st.sampled_from([0.1, 1.05, 1.2, 5, 40])),
    st.tuples(st.just("cut"), st.integers(1, 12), st.booleans()),
    st.tuples(st.sampled_from(["restore", "kill", "replica"])),
)


async def change(volume, data, name, *args):
    with suppress(OSError):
        await getattr(volume, name)(*args, *{"write_bytes": [data], "chmod": [0o700]}.get(name, ()))


async def play(site, plan):
    versions, plan = {b""}, iter(plan)
    while True:
        async with site.open(delay=1) as volume:
            b, is_over = volume.graph.node("b"), True
            for name, *args in plan:
                site.link.seconds = 0.01
                if name == "kill":
                    is_over = False
                    break
                if name == "wait":
                    await anyio.sleep(*args)
                elif name in ("cut", "restore"):
                    getattr(site.link, name)(*args)
                elif name == "replica":
                    b.restart() if b.down_reason else b.crash()
                else:
                    versions.add(data := b"version %d" % len(versions))
                    await change(volume, data, name, *args)
            if is_over:
                if b.down_reason:
                    b.restart()
                site.link.restore()
                await anyio.sleep(1)
                await volume.graph.node("mirror").implementation(Healable).heal(HealRequest())
                await anyio.sleep(400)
                assert (await site.restored())[0] == await tree_of(volume)  # by background rounds alone
                for _, tree in await listed_states(site):
                    assert set(contents_of(tree).values()) <= versions
                await assert_converges(site, volume)
                return
        site.link.restore()
        with suppress(FileNotFoundError):
            assert set(contents_of((await site.restored())[0]).values()) <= versions


@pytest.mark.nightly
@settings(max_examples=settings().max_examples // 3)
@given(st.sampled_from(TARGETS), st.sampled_from([0, KEEP]), st.lists(steps, min_size=10, max_size=40))
def test_offsite_copy_converges_after_random_changes_and_crashes(key_file, target, keep, plan):
    kind, encrypted = target
    run(play, Site(kind, key_file=key_file if encrypted else None, keep=keep), plan)


rounds_of_a_process = st.lists(
    st.tuples(
        st.lists(st.tuples(st.sampled_from([b"", b"1", b"2", b"33", b"444"]), changes), min_size=1, max_size=6),
        st.none() | st.tuples(st.integers(1, 25), st.booleans()),
        st.sampled_from([0, 0, 5, 700, UNTHINNED_SECONDS, KEEP - 1000]),
    ),
    min_size=1,
    max_size=4,
)
"""Each round has changes, whose contents repeat, a request at which the link is cut, and a pause afterwards."""


async def play_history(site, processes):
    disk, rounds = MemoryStore(), Rounds(site)
    for process in processes:
        async with site.open_over(Memory("m", store=disk)) as volume:
            for edits, cut, pause in process:
                for data, edit in edits:
                    await change(volume, data, *edit)
                site.link.restore()
                if cut is not None:  # a request to a volume takes several fops
                    site.link.cut(cut[0] * (7 if site.kind == "volume" else 1), cut[1])
                await rounds.run(volume)
                await anyio.sleep(pause)
        await rounds.assert_history()
    async with site.open_over(Memory("m", store=disk)) as volume:
        await rounds.run(volume)
        await rounds.assert_history()
        await assert_converges(site, volume)


@pytest.mark.parametrize(
    ("kind", "encrypted"), soak_except(TARGETS, ci=[("bucket", False)], nightly=[("volume", True)])
)
@settings(max_examples=settings().max_examples // 10)
@given(st.lists(rounds_of_a_process, min_size=2, max_size=4))
def test_every_listed_state_restores_exactly(key_file, kind, encrypted, processes):
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(store, "SEGMENTS_BEFORE_SNAPSHOT", 4)
        run(play_history, Site(kind, key_file=key_file if encrypted else None, keep=KEEP), processes)


# --- each object is lost or damaged -----------------------------------------------------------------------------------

DAMAGES = {
    "deleted": lambda data: None,
    "truncated": lambda data: data[: len(data) // 2],
    "flipped": lambda data: data[: len(data) // 2] + bytes([data[len(data) // 2] ^ 1]) + data[len(data) // 2 + 1 :],
}


async def replace_object(site, key, data):
    """Change the contents of an object and keep its metadata, or delete it."""
    if site.kind == "bucket":
        site.bucket.objects.pop(key) if data is None else site.bucket.write(key, data)
        return
    async with site.target_volume() as far:
        await (far.unlink(key) if data is None else far.write_bytes(key, data))


async def damage_object(site, number, damage):
    """Damage one object of a target with two states, and restore both. Return False if it has fewer objects."""
    expected = {}
    async with site.open_over(Memory("m")) as volume:
        for make_changes in (first_changes, later_changes):
            await make_changes(volume)
            await Rounds(site).run(volume)
            expected[volume.graph.seams.clock.time_ns() / 1e9] = expected[None] = await tree_of(volume)
    objects = sorted((await site.objects()).items())
    if number == len(objects):
        return False
    key, data = objects[number]
    await replace_object(site, key, damage(data))

    for as_of, wanted in expected.items():
        tree, report = await site.restored(as_of=as_of)
        failed = {note.path.decode() for note in report.notes}
        assert tree == {path: about for path, about in wanted.items() if path not in failed}, key
        assert report.is_whole == (not failed), key
        assert len(failed) <= (not key.startswith(store.META)), key
    async with site.open_over(Memory("new")) as volume:
        is_reported = not (await volume.check_offsite()).is_whole
    assert is_reported or (damage(data) is None and [each for _, each in objects].count(data) > 1), key
    return True


@pytest.mark.parametrize(
    ("kind", "encrypted", "damage"),
    soak_except(
        [(*target, damage) for target in TARGETS for damage in DAMAGES],
        ci=[("bucket", False, "flipped")],
        nightly=[("bucket", True, "deleted"), ("volume", False, "truncated")],
    ),
)
def test_damaged_object_is_reported_and_loses_at_most_one_file(kind, encrypted, damage, key_file):
    options = {"key_file": key_file if encrypted else None}

    objects = next(at for at in count() if not run(damage_object, Site(kind, **options), at, DAMAGES[damage]))

    assert objects > 12
