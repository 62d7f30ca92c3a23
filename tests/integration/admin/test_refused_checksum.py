"""Scrubbing and healing a mirror whose replicas refuse `rchecksum`."""

import errno
import os

import pytest

import volgraph
from tests.support.mirror_kinds import on_both_kinds
from volgraph.testing import OK, FaultInjector, failing
from volgraph.testing.in_place import write_in_place
from volgraph.translators import Memory, Posix
from volgraph.translators.base import Files


def refuse_rchecksum(moment):
    return failing(errno.EOPNOTSUPP) if moment.fop == "rchecksum" else OK


@on_both_kinds
@pytest.mark.parametrize("refusing", ["a", "abc"])
def test_scrub_reads_replicas_that_refuse_rchecksum(refusing, tmp_path, mirror_kind):
    def replica(name):
        (tmp_path / name).mkdir()
        brick = Posix(name, directory=tmp_path / name)
        return FaultInjector(f"{name}-filter", [brick], decide=refuse_rchecksum) if name in refusing else brick

    with volgraph.open_sync(mirror_kind.of([*map(replica, "abc")], strict_writes=mirror_kind.is_recommended)) as vol:
        vol.write_bytes("/file", b"data")
        assert vol.heal(verify=True).clean
        stored = tmp_path / "a" / "file"
        before = stored.stat()
        stored.write_bytes(b"rot!")
        os.utime(stored, ns=(before.st_atime_ns, before.st_mtime_ns))
        report = vol.heal(verify=True)
        if mirror_kind.is_recommended:  # the majority decides
            assert (report.clean, stored.read_bytes()) == (True, b"data")
        else:
            assert [item.path for item in report.split_brain] == ["/file"]


@on_both_kinds
@pytest.mark.anyio
@pytest.mark.virtual_time
async def test_heal_updates_replica_that_refuses_rchecksum(mirror_kind):
    stale = FaultInjector("filter", [Memory("c")], decide=refuse_rchecksum)
    replicas = [Memory("a"), Memory("b"), stale]
    mirror = mirror_kind.of(replicas, strict_writes=mirror_kind.is_recommended, self_heal_daemon=False)
    async with volgraph.open(mirror) as vol:
        await vol.write_bytes("/file", b"old")
        stale.go_down()
        await write_in_place(vol, "/file", b"new")
        stale.come_up()

        assert (await vol.heal()).clean
        assert await Files(stale).read_bytes("/file") == b"new"
