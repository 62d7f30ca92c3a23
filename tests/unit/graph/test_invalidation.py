"""Subscribers are notified of changes. A volume without subscribers has no overhead."""

import os

import pytest

from tests.support.rules import blame_mirror
from volgraph import Graph, Translator
from volgraph.graph import ROOT_GFID, ROOT_LOC, Call, Fd, Loc, NewAttributes, ObjectsChanged, XattropKind
from volgraph.graph.helpers import subscribe_changes, unsubscribe_changes
from volgraph.graph.xdata import MISSED_KEY
from volgraph.translators import Memory, ReadOnly, Unify
from volgraph.translators.common.missed_changes import NOTHING, MissedChange, pack, replica_tag


def bricks(names: str) -> list[Translator]:
    return [Memory(name) for name in names]


@pytest.mark.anyio
async def test_change_event_identifies_originating_client() -> None:
    async with Graph(blame_mirror("mirror", bricks("ab"))) as graph:
        top, events = graph.top, list[ObjectsChanged]()
        plain = top.mkdir
        subscribe_changes(top, events.append)
        gfid = graph.seams.new_gfid()
        await top.mkdir(Call(client="one", xdata={"gfid-req": gfid}), Loc(parent=ROOT_GFID, name=b"d"), 0o755, 0)
        assert [(event.objects, event.client) for event in events] == [(((ROOT_GFID, b"d"),), "one")]
        await top.stat(Call(), Loc(gfid))
        assert len(events) == 1
        unsubscribe_changes(top, events.append)
        subscribe_changes(top, events.append, "one")
        for client in ("one", "other"):
            await top.setattr(Call(client=client), Loc(gfid), NewAttributes(mode=0o700))
        assert [event.client for event in events] == ["one", "other"]  # the first one is from before
        with pytest.raises(FileExistsError):
            await top.mkdir(Call(xdata={"gfid-req": gfid}), Loc(parent=ROOT_GFID, name=b"d"), 0o755, 0)
        unsubscribe_changes(top, events.append)
        assert top.mkdir == plain


@pytest.mark.anyio
async def test_create_event_names_only_directory_entry() -> None:
    """A null gfid would mean all objects, and every other client would drop its whole cache."""
    async with Graph(Memory("brick")) as graph:
        events: list[ObjectsChanged] = []
        subscribe_changes(graph.top, events.append)
        call = Call(xdata={"gfid-req": graph.seams.new_gfid()})
        await graph.top.create(call, Loc(parent=ROOT_GFID, name=b"f"), os.O_RDWR, 0o644, 0, Fd())
        assert [event.objects for event in events] == [((ROOT_GFID, b"f"),)]


@pytest.mark.anyio
@pytest.mark.parametrize(
    "top",
    [
        lambda: blame_mirror("top", bricks("ab")),
        lambda: Unify("top", bricks("ab"), namespace=Memory("names")),
        lambda: ReadOnly("top", bricks("a")),
    ],
    ids=["afr", "unify", "read-only"],
)
async def test_change_event_propagates_to_top(top: object) -> None:
    async with Graph(top()) as graph:  # type: ignore[operator]
        events: list[ObjectsChanged] = []
        subscribe_changes(graph.top, events.append)
        below = graph.node("a")
        below.rise(ObjectsChanged(below, ((ROOT_GFID, b"f"),)))
        assert [event.objects for event in events] == [((ROOT_GFID, b"f"),)]


@pytest.mark.anyio
async def test_xattrop_emits_event_only_when_recording_missed_change() -> None:
    async with Graph(brick := Memory("brick")):
        events: list[ObjectsChanged] = []
        subscribe_changes(brick, events.append)
        values = {"trusted.afr.b": bytes(11) + b"\1"}
        await brick.xattrop(Call(), ROOT_LOC, XattropKind.ADD_ARRAY, values)
        assert not events
        blaming = Call().with_xdata({MISSED_KEY: pack([MissedChange(b"f", replica_tag("trusted.afr.b"), NOTHING)])})
        await brick.xattrop(blaming, ROOT_LOC, XattropKind.ADD_ARRAY, values)
        assert [event.objects for event in events] == [((ROOT_LOC.gfid, b""),)]
