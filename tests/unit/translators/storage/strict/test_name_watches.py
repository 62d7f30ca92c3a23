"""Both bricks report the changed names of a watched directory, or everything, through layers that keep names."""

import errno
import os
import stat
from contextlib import asynccontextmanager
from itertools import count

import pytest

from tests.support.protocol.wired import wired
from tests.support.storage.bricks import fails
from tests.support.storage.disk_faults import wait_for_state
from tests.support.storage.watches import HEALER, WRITER, Framed, brick_of
from tests.support.waiting import until
from volgraph.graph import FOPS, ROOT_GFID, Fd, FopKind, Gfid, Graph, Loc, State, Translator, XattropKind, features_of
from volgraph.graph.xdata import NAMES_KEY
from volgraph.testing import FaultInjector
from volgraph.translators import DelayGen, ErrorGen, IoStats, Memory, ReadOnly, Trace
from volgraph.translators.base.exchange import Exchange, Gate
from volgraph.translators.features.utime import Utime
from volgraph.translators.storage.strict import watch_table
from volgraph.translators.storage.strict.terms import DIRTY_KEY
from volgraph.translators.storage.strict.watches import NO_TOKEN, SINCE_CLEAN, names_in, watch_request

pytestmark = pytest.mark.anyio

FIRST, SECOND = b"1" * 16, b"2" * 16
_gfids = count(1000)


@pytest.fixture(params=["memory", *(pytest.param(each, marks=pytest.mark.linux) for each in ("inline", "worker"))])
def brick(request, tmp_path):
    return brick_of(request.param, tmp_path)


def table_of(brick):
    return (brick.store if isinstance(brick, Memory) else brick.brick).watches


def at(name, parent=ROOT_GFID):
    return Loc(parent=parent, name=name)


def creating():
    return WRITER.with_xdata({"gfid-req": Gfid(next(_gfids).to_bytes(16, "big"))})


async def make(node, name, parent=ROOT_GFID):
    return (await node.mknod(creating(), at(name, parent), stat.S_IFREG | 0o644, 0, 0)).iatt.gfid


async def create(node, name):
    call = creating()
    await node.create(call, at(name), os.O_RDWR, 0o644, 0, fd := Fd(call.xdata["gfid-req"], os.O_RDWR))
    node.release(fd)


async def poll(node, old, new=NO_TOKEN, gfid=ROOT_GFID, call=HEALER):
    """Return the changed names, "everything", or None without an answer."""
    reply = await node.fstat(call.with_xdata(watch_request(old, new, NAMES_KEY)), Fd(gfid, is_dir=True))
    names = names_in(reply.xdata)
    return names and ("everything" if names.is_everything else set(names.listed))


async def add_to_flag(node, amount):
    flag = (amount % 2**32).to_bytes(4, "big") + bytes(8)
    await node.xattrop(HEALER, Loc(ROOT_GFID), XattropKind.ADD_ARRAY, {DIRTY_KEY: flag})


@asynccontextmanager
async def started(node):
    async with Graph(node):
        await wait_for_state(node, State.UP)
        yield node


CHANGES = {
    "mknod": (lambda node, file: make(node, b"new"), {b"new"}),
    "create": (lambda node, file: create(node, b"new"), {b"new"}),
    "mkdir": (lambda node, file: node.mkdir(creating(), at(b"new"), 0o755, 0), {b"new"}),
    "symlink": (lambda node, file: node.symlink(creating(), b"target", at(b"new"), 0), {b"new"}),
    "link": (lambda node, file: node.link(WRITER, Loc(file), at(b"new")), {b"new"}),
    "unlink": (lambda node, file: node.unlink(WRITER, at(b"file")), {b"file"}),
    "rmdir": (lambda node, file: node.rmdir(WRITER, at(b"directory")), {b"directory"}),
    "rename": (lambda node, file: node.rename(WRITER, at(b"file"), at(b"new")), {b"file", b"new"}),
}


def test_every_entry_fop_is_tested():
    assert {name for name, kind in FOPS.items() if kind is FopKind.ENTRY} - CHANGES.keys() <= {"fsyncdir"}


@pytest.mark.parametrize("change", CHANGES)
async def test_change_reports_its_names_once(brick, change):
    async with started(brick):
        file = await make(brick, b"file")
        await brick.mkdir(creating(), at(b"directory"), 0o755, 0)
        assert await poll(brick, NO_TOKEN, FIRST) == "everything"
        await CHANGES[change][0](brick, file)
        assert await poll(brick, FIRST, SECOND) == CHANGES[change][1]
        assert await poll(brick, FIRST) == "everything"
        assert await poll(brick, SECOND) == set()
        assert not table_of(brick).names.directories


async def test_brick_watches_a_directory_from_its_first_dirty_flag_until_it_is_clean(brick):
    async with started(brick):
        await make(brick, b"before")
        for name in b"first", b"second":
            await add_to_flag(brick, 1)
            await make(brick, name)
        await add_to_flag(brick, -1)
        assert [await poll(brick, SINCE_CLEAN) for _ in range(2)] == [{b"first", b"second"}] * 2
        await add_to_flag(brick, -1)
        assert not table_of(brick).names.directories


async def test_directory_that_was_dirty_before_its_watch_was_lost_reports_everything(brick):
    async with started(brick):
        await add_to_flag(brick, 1)
        table_of(brick).clear()
        await add_to_flag(brick, 1)
        assert await poll(brick, SINCE_CLEAN) == "everything"


async def test_unverified_directory_is_not_watched():
    async with started(brick := Memory("brick")):
        brick.crash("synced")
        brick.restart()
        await wait_for_state(brick, State.UP)
        assert brick.store.is_unverified(brick.store.root)
        await add_to_flag(brick, 1)
        assert await poll(brick, SINCE_CLEAN) == "everything"


@pytest.mark.parametrize("limit", ["NAME_BYTES_MAX", "ALL_NAME_BYTES_MAX"])
async def test_watch_that_outgrows_a_limit_reports_everything(monkeypatch, limit):
    monkeypatch.setattr(watch_table, limit, 100)
    async with started(brick := Memory("brick")):
        quiet = (await brick.mkdir(creating(), at(b"quiet"), 0o755, 0)).iatt.gfid
        for gfid in quiet, ROOT_GFID:
            await poll(brick, NO_TOKEN, FIRST, gfid)
        await make(brick, b"one", quiet)
        for number in range(10):
            await make(brick, b"%010d" % number)
        assert [await poll(brick, FIRST, gfid=gfid) for gfid in (quiet, ROOT_GFID)] == [{b"one"}, "everything"]


async def test_oldest_watches_are_dropped(monkeypatch):
    monkeypatch.setattr(watch_table, "NAME_WATCHES_MAX", 4)
    async with started(brick := Memory("brick")):
        tokens = [b"%016d" % number for number in range(5)]
        for token in tokens:
            await poll(brick, NO_TOKEN, token)
        assert [await poll(brick, token) for token in tokens] == ["everything"] * 2 + [set()] * 3


async def test_invalid_poll_is_refused(brick):
    async with started(brick):
        with fails(errno.EPERM):
            await poll(brick, NO_TOKEN, FIRST, call=WRITER)
        with fails(errno.EINVAL):
            await poll(brick, NO_TOKEN, SINCE_CLEAN)
        with fails(errno.EINVAL):
            await poll(brick, NO_TOKEN, FIRST, await make(brick, b"file"))
        with fails(errno.EINVAL):
            await brick.fstat(HEALER.with_xdata({NAMES_KEY: b"short"}), Fd(ROOT_GFID, is_dir=True))


# --- layers and servers -----------------------------------------------------------------------------------------------


class Renaming(Translator):
    async def lookup(self, call, loc):
        return await self.child.lookup(call, at(loc.name.upper(), loc.parent) if loc.name else loc)


@pytest.mark.parametrize(
    "layer", [Translator, DelayGen, ErrorGen, Exchange, FaultInjector, Framed, Gate, IoStats, ReadOnly, Trace, Utime]
)
def test_layer_keeps_the_feature_of_its_child(layer):
    assert features_of(layer("top", [Memory("brick")])).name_watches
    assert not features_of(layer("top", [Renaming("renaming", [Memory("brick")])])).name_watches


async def test_layer_that_changes_names_is_not_watched_through_a_server():
    async with started(wired(Renaming("volume", [brick := Memory("brick")]))) as top:
        assert await poll(top, NO_TOKEN, FIRST) is None
        assert not table_of(brick).names.directories


async def test_connection_takes_its_watch_with_it_but_not_that_of_the_brick(brick):
    async with started(wired(brick)) as top:
        await add_to_flag(top, 1)
        await poll(top, NO_TOKEN, FIRST)
        await make(top, b"new")
        for session in list(top.server._sessions):
            session.end("cut by the test")
        await until(lambda: len(table_of(brick).names.directories[ROOT_GFID]) == 1)
        assert await poll(brick, SINCE_CLEAN) == {b"new"}


async def test_largest_reply_passes_a_server():
    async with started(wired(brick := Memory("brick"))) as top:
        await poll(top, NO_TOKEN, FIRST)
        for number in range(watch_table.NAME_BYTES_MAX // 256):
            table_of(brick).names.changing(at(b"%0255d" % number))
        assert len(await poll(top, FIRST)) == watch_table.NAME_BYTES_MAX // 256
