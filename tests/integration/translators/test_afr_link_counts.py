"""A mirror reports current link counts while a replica has missed links or removals."""

import errno
import os
from contextlib import contextmanager
from itertools import product

import pytest

import volgraph
from tests.support.protocol.wired import wired
from tests.support.rules import blame_mirror
from volgraph.testing import OK, FaultInjector, failing
from volgraph.testing.in_place import write_in_place
from volgraph.translators import Memory, Posix, Unify

CHANGES = {
    "link": (lambda vol: vol.link("/file", "/other/third"), 3),
    "unlink": (lambda vol: vol.unlink("/other/second"), 1),
    "rename-over": (lambda vol: vol.rename("/other/spare", "/other/second"), 1),
}
KINDS = ["local", "served", "nested"]


@pytest.fixture
def mirror(tmp_path, kind):
    """Return a function that opens a mirror of `a` and `b`, which prefers `a`. `/file` has two links."""

    def replica(name):
        bricks = [Posix(name + each, directory=tmp_path / name / each) for each in "12"]
        if kind == "nested":
            return blame_mirror(name, bricks, self_heal_daemon=False)
        return wired(bricks[0], name) if kind == "served" else bricks[0]

    @contextmanager
    def opened(without=""):
        a, b = replica("a"), replica("b")
        if without:
            os.rename(tmp_path / without, tmp_path / "offline")
        with volgraph.open_sync(blame_mirror("mirror", [a, b], read_subvolume=a.name, self_heal_daemon=False)) as vol:
            yield vol
        if without:
            os.rename(tmp_path / "offline", tmp_path / without)

    for name, each in product("ab", "12"):
        (tmp_path / name / each).mkdir(parents=True)
    with opened() as vol:
        vol.mkdir("/other")
        vol.write_bytes("/file", b"data")
        vol.write_bytes("/other/spare", b"spare")
        vol.link("/file", "/other/second")
    return opened


def link_counts(vol):
    """Return the distinct link counts of /file in listings, stat and fstat, with cold and warm caches."""
    counts = set()
    for _ in range(2):
        counts |= {entry.stat().st_nlink for entry in vol.scandir("/") if entry.name == "file"}
        counts.add(vol.stat("/file").st_nlink)
        with vol.open("/file", "rb") as file:
            counts.add(file.stat().st_nlink)
    return counts


@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.parametrize("change", CHANGES)
def test_link_count_is_current_before_the_heal(mirror, change, tmp_path):
    apply, count = CHANGES[change]
    with mirror(without="a") as vol:
        apply(vol)
    with mirror() as vol:
        assert link_counts(vol) == {count}
        vol.chmod("/file", 0o600)
        assert link_counts(vol) == {count}
        assert not vol.heal().pending
        assert link_counts(vol) == {count}
    with mirror(without="b") as vol:  # a leftover counter would now outweigh the new one
        vol.link("/file", "/other/last")
    with mirror() as vol:
        vol.graph.top.choice.preferred = 1
        assert link_counts(vol) == {count + 1}


@pytest.mark.parametrize("kind", ["local", "nested"])
def test_links_missed_on_both_sides_cause_no_conflict(mirror):
    with mirror(without="a") as vol:
        vol.link("/file", "/other/third")
    with mirror(without="b") as vol:
        vol.link("/file", "/fourth")
        vol.chmod("/file", 0o600)
        write_in_place(vol, "/file", b"new data")
    with mirror() as vol:
        assert vol.read_bytes("/other/third") == b"new data"
        assert vol.heal().clean
        assert vol.heal(verify=True).clean
        assert link_counts(vol) == {4}
        assert sorted(vol.listdir("/")) == ["file", "fourth", "other"]


@pytest.mark.anyio
async def test_link_count_is_current_if_an_online_pool_missed_the_link():
    disk = Memory("a")
    pool = Unify("pool", [disk, Memory("b")], namespace=Memory("names"), scheduler="switch", cases="old:a")
    async with volgraph.open(
        blame_mirror("mirror", [pool, Memory("c")], read_subvolume="pool", self_heal_daemon=False)
    ) as vol:
        await vol.mkdir("/d")
        await vol.write_bytes("/d/old", b"data")
        await write_in_place(vol, "/file", b"data")
        disk.crash()
        await vol.unlink("/d/old")
        await vol.mkdir("/d/new")
        await vol.link("/file", "/d/new/link")
        assert (await vol.stat("/file")).st_nlink == 2


@pytest.mark.anyio
async def test_open_file_has_no_link_after_one_replica_refused_its_removal():
    def refuse_unlink(moment):  # as a pool does while one of its disks is offline
        return failing(errno.ENOTCONN) if moment.fop == "unlink" else OK

    replicas = [Memory("a"), FaultInjector("b", [Memory("disk")], decide=refuse_unlink)]
    mirror = blame_mirror("mirror", replicas, read_subvolume="b", self_heal_daemon=False)
    async with volgraph.open(mirror) as vol, vol.open("/f", "w+b") as file:
        await vol.unlink("/f")
        assert (await file.stat()).st_nlink == 0
        await file.write(b"text")
        assert (await file.stat()).st_nlink == 0
