"""features/follow under failures: the target holds only whole versions, and the next round converges."""

from contextlib import suppress
from itertools import count, product

import anyio
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from tests.support.cases import soak_except
from tests.support.clock import backend_options
from tests.support.follow import Site, contents_of, tree_of
from volgraph.graph.admin import Healable
from volgraph.graph.healing import HealRequest
from volgraph.translators import Memory
from volgraph.translators.common.encryption import new_key_file
from volgraph.translators.features.follow import store
from volgraph.translators.storage.memory import MemoryStore


@pytest.fixture(scope="module")
def key_file(tmp_path_factory):
    path = tmp_path_factory.mktemp("follow") / "key"
    path.write_bytes(new_key_file())
    return str(path)


def run(work, *args):
    return anyio.run(work, *args, backend_options=backend_options("asyncio"))


async def assert_converges(site, volume):
    """After one round a restore equals the volume, and the target has nothing else."""
    site.link.mend()
    report = await volume.heal()
    assert report.clean, report.items
    expected = await tree_of(volume)
    tree, restored = await site.restored()
    assert (tree, restored.notes) == (expected, [])
    files, wanted = await site.files(), contents_of(expected)
    if site.options["key_file"]:
        assert len({frozenset(expected[path]["links"]) for path in wanted}) <= len(files) <= len(wanted)
    else:
        assert sorted(files.values()) == sorted(wanted.values())
        assert all(files.get(path[1:]) == data for path, data in wanted.items() if store.own_key(path[1:].encode()))


# --- each request of a round fails ------------------------------------------------------------------------------------


async def first_changes(volume):
    for path in ("/dir", "/was-dir"):
        await volume.mkdir(path)
    for path in ("/kept", "/edited", "/removed", "/dir/f", "/log", "/was-file", "/was-dir/f", "/odd."):
        await volume.write_bytes(path, f"{path} 1".encode())


async def later_changes(volume):
    await volume.write_bytes("/edited", b"/edited 2, longer")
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


async def cut_round(site, is_first, cut_at, with_effect):
    """Kill a round at one request, restore, and run another process. Return whether the round got that far."""
    disk = MemoryStore()
    async with site.open_over(Memory("m", store=disk)) as volume:
        await first_changes(volume)
        before = {}
        if not is_first:
            assert (await volume.heal()).clean
            before = contents_of(await tree_of(volume))
            await later_changes(volume)
        after = contents_of(await tree_of(volume))
        site.link.cut(cut_at, with_effect)
        await volume.heal()
        if site.link.requests.total() < cut_at:
            return False
    site.link.mend()
    if site.kind == "volume" and cut_at % 2:
        site.far.lose("synced", None)  # the server loses power too
    try:
        tree, _ = await site.restored()
    except FileNotFoundError:
        assert is_first
    else:
        restored = contents_of(tree)
        assert set(restored.values()) <= {*before.values(), *after.values()}
        assert all(path in restored for path in before.keys() & after.keys())
        assert is_first or b"/dir/f 1" in restored.values()  # a renamed file is never without a row
    async with site.open_over(Memory("m", store=disk)) as volume:
        await assert_converges(site, volume)
    return True


@pytest.mark.parametrize(
    ("kind", "encrypted", "is_first", "with_effect"),
    soak_except(
        product(("bucket", "volume"), *[(False, True)] * 3),
        ci=[
            ("bucket", False, False, False),
            ("bucket", True, False, True),
            ("bucket", True, True, True),
        ],
    ),
)
def test_a_round_may_end_at_any_request(kind, encrypted, is_first, with_effect, key_file, monkeypatch):
    monkeypatch.setattr(store, "SEGMENTS_BEFORE_SNAPSHOT", 2)
    monkeypatch.setattr(store, "SEGMENT_BYTES", 1500)
    options = {"key_file": key_file if encrypted else None, "keep": 0}

    last = next(at for at in count(1) if not run(cut_round, Site(kind, **options), is_first, at, with_effect))

    assert last > 10


# --- random changes, crashes and rounds -------------------------------------------------------------------------------

paths = st.sampled_from(["/a", "/b", "/c.", "/a/a", "/a/b", "/b/a", "/a/a/a"])
writes = st.tuples(st.just("write_bytes"), paths)
steps = st.one_of(
    writes,
    writes.map(tuple),
    st.tuples(st.sampled_from(["mkdir", "unlink", "rmtree", "chmod"]), paths),
    st.tuples(st.sampled_from(["rename", "rename", "link", "symlink"]), paths, paths),
    st.tuples(st.just("wait"), st.sampled_from([0.1, 1.05, 1.2, 5, 40])),
    st.tuples(st.just("cut"), st.integers(1, 12), st.booleans()),
    st.tuples(st.sampled_from(["mend", "kill", "replica"])),
)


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
                elif name in ("cut", "mend"):
                    getattr(site.link, name)(*args)
                elif name == "replica":
                    b.restart() if b.down_reason else b.crash()
                else:
                    versions.add(data := b"version %d" % len(versions))
                    with suppress(OSError):
                        await getattr(volume, name)(*args, *{"write_bytes": [data], "chmod": [0o700]}.get(name, ()))
            if is_over:
                if b.down_reason:
                    b.restart()
                site.link.mend()
                await anyio.sleep(1)
                await volume.graph.node("mirror").implementation(Healable).heal(HealRequest())
                await anyio.sleep(400)
                assert (await site.restored())[0] == await tree_of(volume)  # by background rounds alone
                await assert_converges(site, volume)
                return
        site.link.mend()
        with suppress(FileNotFoundError):
            assert set(contents_of((await site.restored())[0]).values()) <= versions


@settings(max_examples=settings().max_examples // 3)
@given(st.sampled_from(["bucket", "volume"]), st.booleans(), st.lists(steps, min_size=10, max_size=40))
def test_random_changes_crashes_and_rounds(key_file, kind, encrypted, plan):
    run(play, Site(kind, key_file=key_file if encrypted else None, keep=0), plan)
