"""Fops log the decisions by which they remove a copy, or expose it to being overwritten."""

import errno
import logging
import os

import pytest

import volgraph
from tests.support.rules import blame_mirror
from volgraph.graph import ROOT_GFID, Call, Fd, Loc, host
from volgraph.graph.xdata import CONTENTS_KEY
from volgraph.testing import OK, REQUEST_LOST, FaultInjector, failing
from volgraph.translators import Memory, Posix

pytestmark = pytest.mark.anyio

FILE = Loc(parent=ROOT_GFID, name=b"f")


@pytest.fixture(autouse=True)
def info_level(caplog):
    caplog.set_level(logging.INFO, "volgraph.afr")


def faulty_mirror(fates, **options):
    """Return a mirror whose replica b gives each fop named in `fates` that fate."""
    b = FaultInjector("b", [Memory("brick")], decide=lambda moment: fates.get(moment.fop, OK))
    return blame_mirror("mirror", [Memory("a"), b], self_heal_daemon=False, **options)


async def test_rolled_back_creation_is_logged(caplog):
    afr = faulty_mirror({"mknod": failing(errno.EOPNOTSUPP)})
    async with volgraph.open(afr):
        call = Call(xdata={"gfid-req": afr.seams.new_gfid(), CONTENTS_KEY: b"secret"})
        with pytest.raises(OSError, match=host.strerror(errno.EOPNOTSUPP)):
            await afr.mknod(call, FILE, 0o100644, 0, 0)
        await afr.heal_log.flush()

    assert "removing /f on a to match b" in caplog.text
    assert "secret" not in caplog.text


async def test_exclusion_of_shorter_copy_is_logged(caplog):
    fates = {}
    afr = faulty_mirror(fates, quorum_type="fixed", quorum_count=2)
    async with volgraph.open(afr) as vol:
        await vol.write_bytes("/f", b"old")
        fd = Fd((await afr.lookup(Call(), FILE)).iatt.gfid, os.O_RDWR)
        await afr.open(Call(), Loc(fd.gfid), os.O_RDWR, fd)
        await vol.unlink("/f")  # a file without a name cannot be healed before the second write
        fates["writev"] = REQUEST_LOST
        for _ in range(2):
            with pytest.raises(OSError):
                await afr.writev(Call(), fd, b"more", 3)
        await afr.heal_log.flush()

    assert f"excluding b from a write to <gfid:{fd.gfid.text}>, in favour of a" in caplog.text


async def test_adoption_is_logged_only_for_replaced_file(caplog, tmp_path):
    for name in "ab":
        (tmp_path / name).mkdir()
    afr = blame_mirror("mirror", [Posix(name, directory=tmp_path / name) for name in "ab"], self_heal_daemon=False)
    async with volgraph.open(afr) as vol:
        await vol.write_bytes("/f", b"old")
        (tmp_path / "b/f").unlink()
        for name in ("f", "new"):
            (tmp_path / "b" / name).write_bytes(b"old and new")
            await vol.stat(f"/{name}")
        await afr.heal_log.flush()

    assert "treating /f on b as a version of the one on a" in caplog.text
    assert "treating /new" not in caplog.text
