"""A program renames a file on one server alone, and uses its old name on the other one alone."""

import anyio
import pytest

from tests.support.cases import soak
from tests.support.cluster.interrupted_changes import do, fill, take_away, tree, two_clients
from volgraph import testing


def healed(order, first, second, then=(), more="", heals=(), told=None):
    """`heals`: directories that are healed before all others, by their paths after the first steps."""

    async def story():
        async with two_clients("ab") as (network, _, _, vol):
            await fill(vol, f"d/S {more}")
            await anyio.sleep(10)
            for away, steps in zip(order, (first, second), strict=True):
                await take_away(network, "ab")
                network.mend()
                await take_away(network, away)
                await anyio.sleep(20)
                assert [await do(vol, step) for step in steps] == [True] * len(steps)
                await anyio.sleep(10)
                if steps is first:
                    directories = [(await vol._paths.find(path)).found.gfid for path in heals]
            network.mend()
            await anyio.sleep(20)
            for gfid in directories:
                await vol.graph.top.heal(gfid)
            report = await vol.heal()
            assert report.clean
            assert told is None or any(told in item.reason for item in report.items), report.items
            assert [await do(vol, step) for step in then] == [True] * len(then)
            return await tree(vol)

    return testing.run(story, seed=1).value


@pytest.mark.parametrize("order", ["ab", "ba"])
@pytest.mark.parametrize(("one", "two"), [("d/1", "d/2"), ("e/1", "e/2"), ("e/1", "d/folder/2")])
def test_a_file_that_was_renamed_on_each_becomes_two(order, one, two):
    found = healed(order, [f"rename d/S {one}"], [f"rename d/S {two}"], [f"write_bytes {one}"])
    assert (found[f"/{one}"], found[f"/{two}"]) == (b"new", b"d/S")


@pytest.mark.parametrize("order", ["ab", "ba"])
@pytest.mark.parametrize("archive", ["d/old", "e/old"])
def test_a_write_to_the_name_does_not_destroy_the_archived_file(order, archive):
    found = healed(order, [f"rename d/S {archive}", "rename d/file d/S"], ["write_bytes d/S"])
    assert sorted(filter(None, found.values())) == [b"d/S", b"d/file", b"new"]


@pytest.mark.parametrize("order", ["ab", "ba"])
def test_nor_a_file_in_an_archived_folder(order):
    found = healed(order, ["rename d old", "mkdir d"], ["write_bytes d/S"])
    assert sorted(filter(None, found.values())) == [b"d/S", b"d/file", b"new"]


IN_THE_OLD_FOLDER = {
    "a file is replaced": ["write_bytes d/new", "rename d/new d/S"],
    "a file is removed": ["unlink d/S"],
    "a file is written and removed": ["write_bytes d/S", "unlink d/S"],
    "a file below is replaced": ["unlink d/folder/part", "write_bytes d/folder/part"],
    "a folder is removed": ["rmtree d/folder"],
    "a folder is replaced": ["mkdir d/new", "write_bytes d/new/other", "rmtree d/folder", "rename d/new d/folder"],
}


@pytest.mark.parametrize("change", IN_THE_OLD_FOLDER)
@pytest.mark.parametrize(
    ("order", "first"), [("ab", "the folder"), ("ba", "its parent"), soak("ba", "the folder"), soak("ab", "its parent")]
)
def test_nor_does_a_change_of_names_in_it(change, order, first):
    """Whichever of the two directories is healed first."""
    heals = ["/old/folder", "/old"] if first == "the folder" else ["/"]
    found = healed(order, ["rename d old", "mkdir d"], IN_THE_OLD_FOLDER[change], more="d/folder/part", heals=heals)
    archived = {path: data for path, data in found.items() if data}
    new = [b"new"] * change.endswith("replaced")
    assert sorted(archived.values()) == [b"d/S", b"d/file", b"d/folder/part", *new]
    assert all(path.startswith("/old/") for path in archived)
    assert not {"/old/folder/part", "/old/folder/other"} <= archived.keys()


def test_the_heal_says_that_new_files_have_gone_into_the_archive():
    told = "/d: to-b moved it to /old, so the changes made on to-a were applied there"
    assert "/old/new" in healed("ab", ["rename d old", "mkdir d"], ["write_bytes d/new"], told=told)


@pytest.mark.parametrize("order", ["ab", "ba"])
def test_a_removal_follows_a_folder_whose_old_name_is_free(order):
    assert "/old/S" not in healed(order, ["rename d old"], ["unlink d/S"])


@pytest.mark.parametrize("order", ["ab", "ba"])
def test_two_files_that_have_each_replaced_the_other_both_stay(order):
    found = healed(order, ["rename d/S d/file"], ["rename d/file d/S"])
    assert (found["/d/file"], found["/d/S"]) == (b"d/S", b"d/file")
