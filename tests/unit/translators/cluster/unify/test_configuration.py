"""Valid configurations of cluster/unify, and its inode cache."""

import pytest

from tests.support.cluster.unify_bench import unified
from volgraph.graph import Gfid, Graph, Loc
from volgraph.translators.cluster.unify import Unify
from volgraph.translators.storage.memory import Memory

pytestmark = [pytest.mark.anyio, pytest.mark.virtual_time]


def test_namespace_listed_as_subvolume_is_rejected() -> None:
    shared = Memory("m")
    found = Unify("u", [shared], namespace=shared).problems()
    assert [(option, message) for option, message, _ in found] == [
        ("namespace", "the namespace is one of the subvolumes")
    ]


def test_unknown_scheduler_raises_value_error() -> None:
    with pytest.raises(ValueError, match="is not one of free"):
        Unify("u", [Memory("m")], namespace=Memory("n"), scheduler="lottery")


async def test_invalid_option_prevents_python_built_graph_from_starting() -> None:
    with pytest.raises(ValueError, match="scheduler 'switch' needs"):
        async with Graph(Unify("u", [Memory("m")], namespace=Memory("n"), scheduler="switch")):
            pass


async def test_read_only_children_get_no_new_files() -> None:
    async with unified(3, read_only_subvolumes="c0,c2") as bench:
        for name in "abc":
            await bench.write(name, b"")
        assert [bench.holders(name) for name in "abc"] == [[1], [1], [1]]


def test_read_only_subvolumes_must_be_proper_subset_of_children() -> None:
    def problems(names: str) -> list[str]:
        node = Unify("u", [Memory("m")], namespace=Memory("n"), read_only_subvolumes=tuple(names.split(",")))
        return [message for _, message, _ in node.problems()]

    assert problems("q") == ["'q' is not a child"]
    assert problems("m") == ["leaves no child for new files"]


async def test_forget_drops_cached_location_and_stat_still_works() -> None:
    async with unified() as bench:
        await bench.write("f", b"x")
        gfid: Gfid = (await bench.find("f")).gfid
        assert bench.top.members.known_place(gfid) is bench.children[0]
        bench.top.forget(gfid)
        assert bench.top.members.known_place(gfid) is None
        assert (await bench.top.stat(bench.call, Loc(gfid))).iatt.size == 1
