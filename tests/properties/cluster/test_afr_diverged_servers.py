"""A client renames an entry on only one server, and then uses the old path on only the other."""

import anyio
import pytest

from tests.support.cases import soak
from tests.support.cluster.interrupted_changes import fill, take_offline, tree, try_step, two_clients
from volgraph import testing


def healed(order, first, second, then=(), more="", heals=(), reason=None):
    """`heals`: directories that are healed before all others, by their paths after the first steps."""

    async def scenario():
        async with two_clients("ab") as (network, _, _, vol):
            await fill(vol, f"d/S {more}")
            await anyio.sleep(10)
            for offline, steps in zip(order, (first, second), strict=True):
                await take_offline(network, "ab")
                network.mend()
                await take_offline(network, offline)
                await anyio.sleep(20)
                assert [await try_step(vol, step) for step in steps] == [True] * len(steps)
                await anyio.sleep(10)
                if steps is first:
                    directories = [(await vol._paths.find(path)).found.gfid for path in heals]
            network.mend()
            await anyio.sleep(20)
            for gfid in directories:
                await vol.graph.top.heal(gfid)
            report = await vol.heal()
            assert report.clean
            assert reason is None or any(reason in item.reason for item in report.items), report.items
            assert [await try_step(vol, step) for step in then] == [True] * len(then)
            return await tree(vol)

    return testing.run(scenario, seed=1).value


@pytest.mark.parametrize("order", ["ab", "ba"])
@pytest.mark.parametrize(("one", "two"), [("d/1", "d/2"), ("e/1", "e/2"), ("e/1", "d/folder/2")])
def test_file_renamed_differently_on_each_server_becomes_two_files(order, one, two):
    found = healed(order, [f"rename d/S {one}"], [f"rename d/S {two}"], [f"write_bytes {one}"])
    assert (found[f"/{one}"], found[f"/{two}"]) == (b"new", b"d/S")


@pytest.mark.parametrize("order", ["ab", "ba"])
@pytest.mark.parametrize("archive", ["d/old", "e/old"])
def test_write_to_old_path_preserves_archived_file(order, archive):
    found = healed(order, [f"rename d/S {archive}", "rename d/file d/S"], ["write_bytes d/S"])
    assert sorted(filter(None, found.values())) == [b"d/S", b"d/file", b"new"]


@pytest.mark.parametrize("order", ["ab", "ba"])
def test_write_to_old_path_preserves_file_in_archived_directory(order):
    found = healed(order, ["rename d old", "mkdir d"], ["write_bytes d/S"])
    assert sorted(filter(None, found.values())) == [b"d/S", b"d/file", b"new"]


CHANGES_AT_OLD_PATH = {
    "a file is replaced": ["write_bytes d/new", "rename d/new d/S"],
    "a file is removed": ["unlink d/S"],
    "a file is written and removed": ["write_bytes d/S", "unlink d/S"],
    "a file below is replaced": ["unlink d/folder/part", "write_bytes d/folder/part"],
    "a directory is removed": ["rmtree d/folder"],
    "a directory is replaced": ["mkdir d/new", "write_bytes d/new/other", "rmtree d/folder", "rename d/new d/folder"],
}


@pytest.mark.parametrize("change", CHANGES_AT_OLD_PATH)
@pytest.mark.parametrize(
    ("order", "first"),
    [("ab", "the directory"), ("ba", "its parent"), soak("ba", "the directory"), soak("ab", "its parent")],
)
def test_entry_change_at_old_path_preserves_archived_directory_contents(change, order, first):
    """The order in which the two directories are healed must not matter."""
    heals = ["/old/folder", "/old"] if first == "the directory" else ["/"]
    found = healed(order, ["rename d old", "mkdir d"], CHANGES_AT_OLD_PATH[change], more="d/folder/part", heals=heals)
    archived = {path: data for path, data in found.items() if data}
    new = [b"new"] * change.endswith("replaced")
    assert sorted(archived.values()) == [b"d/S", b"d/file", b"d/folder/part", *new]
    assert all(path.startswith("/old/") for path in archived)
    assert not {"/old/folder/part", "/old/folder/other"} <= archived.keys()


def test_heal_reports_changes_applied_to_moved_directory():
    reason = "/d: to-b moved it to /old, so the changes made on to-a were applied there"
    assert "/old/new" in healed("ab", ["rename d old", "mkdir d"], ["write_bytes d/new"], reason=reason)


@pytest.mark.parametrize("order", ["ab", "ba"])
def test_removal_follows_moved_directory_unless_old_name_is_reused(order):
    assert "/old/S" not in healed(order, ["rename d old"], ["unlink d/S"])


@pytest.mark.parametrize("order", ["ab", "ba"])
def test_files_renamed_over_each_other_both_survive(order):
    found = healed(order, ["rename d/S d/file"], ["rename d/file d/S"])
    assert (found["/d/file"], found["/d/S"]) == (b"d/S", b"d/file")
