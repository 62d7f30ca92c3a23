"""Who wants to hear of changes does, and other volumes pay nothing."""

import os

import pytest

from volgraph import Graph, Translator
from volgraph.graph import ROOT_GFID, ROOT_LOC, Call, Fd, Loc, NewAttributes, ObjectsChanged, XattropKind
from volgraph.graph.helpers import subscribe_changes, unsubscribe_changes
from volgraph.graph.xdata import MISSED_KEY
from volgraph.translators import Afr, Memory, ReadOnly, Unify
from volgraph.translators.common.missed_changes import NOTHING, MissedChange, pack, replica_tag


def bricks(names: str) -> list[Translator]:
    return [Memory(name) for name in names]


@pytest.mark.anyio
async def test_each_change_is_told_with_its_client() -> None:
    async with Graph(Afr("mirror", bricks("ab"))) as graph:
        top, heard = graph.top, list[ObjectsChanged]()
        plain = top.mkdir
        subscribe_changes(top, heard.append)
        gfid = graph.seams.new_gfid()
        await top.mkdir(Call(client="one", xdata={"gfid-req": gfid}), Loc(parent=ROOT_GFID, name=b"d"), 0o755, 0)
        assert [(event.objects, event.client) for event in heard] == [(((ROOT_GFID, b"d"),), "one")]
        await top.stat(Call(), Loc(gfid))
        assert len(heard) == 1
        unsubscribe_changes(top, heard.append)
        subscribe_changes(top, heard.append, "one")
        for client in ("one", "other"):
            await top.setattr(Call(client=client), Loc(gfid), NewAttributes(mode=0o700))
        assert [event.client for event in heard] == ["one", "other"]  # the first one is from before
        with pytest.raises(FileExistsError):
            await top.mkdir(Call(xdata={"gfid-req": gfid}), Loc(parent=ROOT_GFID, name=b"d"), 0o755, 0)
        unsubscribe_changes(top, heard.append)
        assert top.mkdir == plain


@pytest.mark.anyio
async def test_a_new_file_is_told_by_its_name_alone() -> None:
    """An object without a gfid would stand for all objects: each other machine would ask anew for all that it knows."""
    async with Graph(Memory("brick")) as graph:
        heard: list[ObjectsChanged] = []
        subscribe_changes(graph.top, heard.append)
        call = Call(xdata={"gfid-req": graph.seams.new_gfid()})
        await graph.top.create(call, Loc(parent=ROOT_GFID, name=b"f"), os.O_RDWR, 0o644, 0, Fd())
        assert [event.objects for event in heard] == [((ROOT_GFID, b"f"),)]


@pytest.mark.anyio
@pytest.mark.parametrize(
    "top",
    [
        lambda: Afr("top", bricks("ab")),
        lambda: Unify("top", bricks("ab"), namespace=Memory("names")),
        lambda: ReadOnly("top", bricks("a")),
    ],
    ids=["afr", "unify", "read-only"],
)
async def test_what_a_node_below_tells_reaches_the_top(top: object) -> None:
    async with Graph(top()) as graph:  # type: ignore[operator]
        heard: list[ObjectsChanged] = []
        subscribe_changes(graph.top, heard.append)
        below = graph.node("a")
        below.rise(ObjectsChanged(below, ((ROOT_GFID, b"f"),)))
        assert [event.objects for event in heard] == [((ROOT_GFID, b"f"),)]


@pytest.mark.anyio
async def test_of_all_xattrops_those_are_told_by_which_a_copy_is_said_to_have_missed_a_change() -> None:
    async with Graph(brick := Memory("brick")):
        heard: list[ObjectsChanged] = []
        subscribe_changes(brick, heard.append)
        values = {"trusted.afr.b": bytes(11) + b"\1"}
        await brick.xattrop(Call(), ROOT_LOC, XattropKind.ADD_ARRAY, values)
        assert not heard
        blaming = Call().with_xdata({MISSED_KEY: pack([MissedChange(b"f", replica_tag("trusted.afr.b"), NOTHING)])})
        await brick.xattrop(blaming, ROOT_LOC, XattropKind.ADD_ARRAY, values)
        assert [event.objects for event in heard] == [((ROOT_LOC.gfid, b""),)]
