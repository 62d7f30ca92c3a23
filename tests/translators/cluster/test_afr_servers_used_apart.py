"""A program renames a file on one server alone, and uses its old name on the other one alone."""

import anyio
import pytest

from tests.translators.cluster.test_afr_half_made_changes import do, fill, take_away, tree, two_clients
from volgraph import testing


def healed(order, first, second, then=()):
    async def story():
        async with two_clients("ab") as (network, _, _, vol):
            await fill(vol, "d/S")
            await anyio.sleep(10)
            for away, steps in zip(order, (first, second), strict=True):
                await take_away(network, "ab")
                network.mend()
                await take_away(network, away)
                await anyio.sleep(20)
                assert [await do(vol, step) for step in steps] == [True] * len(steps)
                await anyio.sleep(10)
            network.mend()
            await anyio.sleep(20)
            assert (await vol.heal()).clean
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


@pytest.mark.parametrize("order", ["ab", "ba"])
def test_two_files_that_have_each_replaced_the_other_both_stay(order):
    found = healed(order, ["rename d/S d/file"], ["rename d/file d/S"])
    assert (found["/d/file"], found["/d/S"]) == (b"d/S", b"d/file")
