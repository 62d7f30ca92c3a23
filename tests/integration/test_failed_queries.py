"""A failed query opens no guard of a copy, the trash or a reload, and hides nothing from a listing or a report."""

import errno
import os
from itertools import count

import attrs
import pytest

import volgraph
from tests.support.reloading import edit
from tests.support.storage.bricks import fails
from volgraph import Call, Translator, fail
from volgraph.copy import Copy, LocalTree, VolumeTree
from volgraph.graph import ROOT_GFID
from volgraph.graph.walk import listing
from volgraph.translators import Memory, Trash

pytestmark = pytest.mark.anyio


@attrs.define(eq=False)
class Faulty(Translator):
    """Fails the fops in `broken` with EIO, and lists entries without attributes."""

    broken: set[str] = attrs.field(init=False, factory=set)

    def _forward(self, fop, *args):
        if fop in self.broken:
            raise fail(errno.EIO, fop)
        return getattr(self.child, fop)(*args)

    def lookup(self, call, loc):
        return self._forward("lookup", call, loc)

    def statfs(self, call, loc):
        return self._forward("statfs", call, loc)

    def readv(self, call, fd, size, offset, flags=0):
        return self._forward("readv", call, fd, size, offset, flags)

    def fsyncdir(self, call, fd, flags=0):
        return self._forward("fsyncdir", call, fd, flags)

    def readdirp(self, call, fd, size, offset):
        return self.child.readdir(call, fd, size, offset)


@pytest.fixture
def faulty():
    return Faulty("faulty", (Memory("m"),))


def fail_once(monkeypatch, owner, name, when=lambda *args: True):
    """Make the first call of a function that `when` selects fail with EIO."""
    real, calls = getattr(owner, name), count()

    def failing(*args, **kwargs):
        if when(*args) and not next(calls):
            raise fail(errno.EIO, name)
        return real(*args, **kwargs)

    monkeypatch.setattr(owner, name, failing)


async def test_listing_does_not_omit_entry_whose_lookup_fails(faulty):
    async with volgraph.open(faulty) as vol:
        await vol.write_bytes("/f", b"data")
        faulty.broken.add("lookup")
        with fails(errno.EIO):
            await listing(faulty, Call(), ROOT_GFID)

        errors = []
        assert await listing(faulty, Call(), ROOT_GFID, errors.append) == {}
        assert [error.errno for error in errors] == [errno.EIO]


# --- copies -----------------------------------------------------------------------------------------------------------


async def test_repeated_copy_keeps_target_if_source_is_unreadable(faulty, tmp_path):
    (tmp_path / "f").write_bytes(b"data")
    async with volgraph.open(faulty) as vol:
        await vol.write_bytes("/f", b"data")
        faulty.broken.add("readv")
        with fails(errno.EIO):
            await Copy(VolumeTree(vol), LocalTree()).run("/f", str(tmp_path / "f"), True)

    assert (tmp_path / "f").read_bytes() == b"data"


async def test_copy_keeps_target_if_free_space_is_unknown(faulty, tmp_path):
    (tmp_path / "f").write_bytes(b"x" * (1 << 20))
    async with volgraph.open(faulty) as vol:
        await vol.write_bytes("/f", b"old")
        await vol.link("/f", "/link")  # so that it is written in place
        faulty.broken.add("statfs")
        with fails(errno.EIO):
            await Copy(LocalTree(), VolumeTree(vol)).run(str(tmp_path / "f"), "/f", True)

        assert await vol.read_bytes("/f") == b"old"


async def test_copy_reports_unreadable_xattr(faulty, tmp_path, monkeypatch):
    (tmp_path / "f").write_bytes(b"data")
    async with volgraph.open(faulty) as vol:
        monkeypatch.setattr(os, "listxattr", lambda *args, **kwargs: ["user.note"])
        fail_once(monkeypatch, os, "getxattr")
        with fails(errno.EIO):
            await Copy(LocalTree(), VolumeTree(vol)).run(str(tmp_path / "f"), "/f", True)


async def test_symlink_does_not_replace_its_target_after_failed_stat(tmp_path, monkeypatch):
    file, link = tmp_path / "f", tmp_path / "link"
    file.write_bytes(b"data")
    link.symlink_to("f")
    fail_once(monkeypatch, LocalTree, "stat", lambda tree, path, follow: follow and path == str(link))

    with fails(errno.EIO):
        await Copy(LocalTree(), LocalTree()).run(str(link), str(file), False)

    assert file.read_bytes() == b"data"


async def test_copy_from_one_replica_fails_if_it_may_be_an_arbiter(tmp_path, monkeypatch):
    fail_once(monkeypatch, Memory, "getxattr", lambda node, call, loc, key: key == "trusted.afr.m")
    async with volgraph.open(Memory("m")) as vol:
        await vol.write_bytes("/f", b"")
        with fails(errno.EIO):
            await Copy(VolumeTree(vol), LocalTree()).run("/f", str(tmp_path / "f"), True)

    assert not (tmp_path / "f").exists()


# --- the trash --------------------------------------------------------------------------------------------------------


async def test_truncate_is_refused_if_copy_in_trash_is_not_durable(faulty):
    async with volgraph.open(Trash("trash", (faulty,))) as vol:
        await vol.write_bytes("/f", b"data")
        faulty.broken.add("fsyncdir")
        with fails(errno.EIO):
            await vol.truncate("/f", 0)

        assert await vol.read_bytes("/f") == b"data"


# --- reloads ----------------------------------------------------------------------------------------------------------


@pytest.fixture
def spec(tmp_path):
    for name in ("b", "empty"):
        (tmp_path / name).mkdir()
    (tmp_path / "test.vol").write_text("volume b\n type storage/posix\n option directory b\nend-volume\n")
    return tmp_path / "test.vol"


@pytest.mark.parametrize("fop", ["opendir", "open", "readv"])
async def test_reload_that_loses_files_is_refused_after_failed_query(spec, monkeypatch, fop):
    async with volgraph.open(spec, reloadable=True) as vol:
        await vol.write_bytes("/f", b"data")
        edit(spec, "directory b", "directory empty")
        fail_once(monkeypatch, vol.graph.node("b"), fop)
        with fails(errno.EINVAL):
            await vol.reconfigure()


async def test_reload_that_loses_open_file_is_refused_after_failed_stat(spec, monkeypatch):
    async with volgraph.open(spec, reloadable=True) as vol, vol.open("/f", "wb"):
        edit(spec, "directory b", "directory empty")
        fail_once(monkeypatch, vol.graph.node("b"), "stat")
        with fails(errno.ESTALE):
            await vol.reconfigure(anyway=True)
