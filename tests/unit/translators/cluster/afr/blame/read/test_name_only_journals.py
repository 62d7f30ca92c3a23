"""GlusterFS bricks list the entries that a replica missed, but not which replica missed them."""

from typing import Any

import attrs
import pytest

import volgraph
from tests.support.cluster.bench import FaultyLink
from tests.support.rules import blame_mirror
from volgraph.graph import ReadyReply, Xattrs
from volgraph.graph.xdata import MISSED_KEY
from volgraph.translators import Memory
from volgraph.translators.common.missed_changes import ALL_REPLICAS, UNKNOWN, MissedChange, pack, unpack

pytestmark = [pytest.mark.anyio, pytest.mark.virtual_time]


@attrs.define(eq=False)
class NamesOnly(FaultyLink):
    """A brick that reports only the entry names in its journal."""

    def relay(self, fop: Any, call: Any, *args: Any, **more: Any) -> Any:
        reply = super().relay(fop, call, *args, **more)
        if fop.__name__ == "getxattr" and args[1] == MISSED_KEY:
            names = sorted({entry.name for entry in unpack(reply.value.values[MISSED_KEY]) if entry.name})
            return ReadyReply(Xattrs({MISSED_KEY: pack(MissedChange(name, ALL_REPLICAS, UNKNOWN) for name in names)}))
        return reply


async def test_three_replicas_heal_from_journals_with_names_only(anyio_backend: str) -> None:
    """Two good replicas list the same names. If that made all three count as outdated, nothing would be healed."""
    a, b, c = (NamesOnly(name, [Memory(f"{name}-brick")]) for name in "abc")
    async with volgraph.open(blame_mirror("mirror", [a, b, c], self_heal_daemon=False)) as volume:
        for name in ("moved", "removed", "kept"):
            await volume.write_bytes(f"/{name}", name.encode())
        for name in ("/folder", "/other", "/into"):
            await volume.makedirs(f"{name}/in {name[1:]}")
        b.go_down()
        await volume.rename("/folder", "/renamed")
        await volume.rename("/other", "/into/other")
        await volume.rename("/moved", "/there")
        await volume.unlink("/removed")
        await volume.write_bytes("/new", b"new")
        await volume.mkdir("/directory")
        b.come_up()

        report = await volume.heal()

        assert (report.pending, report.split_brain, report.failed) == ([], [], [])
        a.go_down()
        c.go_down()
    async with volgraph.open(blame_mirror("alone", [Memory("brick", store=b.child.store)])) as volume:
        assert sorted(await volume.listdir("/")) == ["directory", "into", "kept", "new", "renamed", "there"]
        assert (await volume.listdir("/renamed"), await volume.listdir("/into/other")) == (["in folder"], ["in other"])
        assert await volume.read_bytes("/there") == b"moved"
