"""Scrubbing a mirror whose replicas refuse `rchecksum`."""

import errno
import os

import pytest

import volgraph
from volgraph.testing import OK, FaultInjector, failing
from volgraph.translators import Afr, Posix


def refuse_rchecksum(moment):
    return failing(errno.EOPNOTSUPP) if moment.fop == "rchecksum" else OK


@pytest.mark.parametrize("refusing", ["a", "abc"])
def test_scrub_reads_replicas_that_refuse_rchecksum(refusing, tmp_path):
    def replica(name):
        (tmp_path / name).mkdir()
        brick = Posix(name, directory=tmp_path / name)
        return FaultInjector(f"{name}-filter", [brick], decide=refuse_rchecksum) if name in refusing else brick

    with volgraph.open_sync(Afr("mirror", [*map(replica, "abc")])) as vol:
        vol.write_bytes("/file", b"data")
        assert vol.heal(verify=True).clean
        stored = tmp_path / "a" / "file"
        before = stored.stat()
        stored.write_bytes(b"rot!")
        os.utime(stored, ns=(before.st_atime_ns, before.st_mtime_ns))
        assert [item.path for item in vol.heal(verify=True).split_brain] == ["/file"]
