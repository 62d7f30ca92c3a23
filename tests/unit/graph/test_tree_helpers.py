"""The tree walker and the attribute copier that translators share."""

import errno
import stat
from unittest.mock import Mock

import pytest

from volgraph.graph import ROOT_GFID, Call, Graph, Loc, NewAttributes, fail
from volgraph.graph.helpers import CAPABILITY, attributes_to_copy, copy_attributes
from volgraph.graph.walk import TreeWalker, skip_unreadable
from volgraph.translators import Memory

pytestmark = pytest.mark.anyio

CALL = Call()
NET_RAW = bytes.fromhex("0100000200200000000000000000000000000000")


@pytest.fixture
async def node():
    async with Graph(Memory("m")) as graph:
        yield graph.top


def creating(node):
    return CALL.with_xdata({"gfid-req": node.seams.new_gfid()})


async def mkdir(node, name, parent=ROOT_GFID):
    return (await node.mkdir(creating(node), Loc(parent=parent, name=name), 0o755, 0)).iatt.gfid


async def mknod(node, name, parent=ROOT_GFID):
    made = await node.mknod(creating(node), Loc(parent=parent, name=name), stat.S_IFREG | 0o600, 0, 0)
    return Loc(made.iatt.gfid)


async def listed(walker):
    return [(directory.path, [entry.name for entry in directory.entries]) async for directory in walker]


async def test_walker_yields_parents_first_with_paths_relative_to_top(node):
    top = await mkdir(node, b"a")
    await mknod(node, b"f", await mkdir(node, b"b", top))
    assert await listed(TreeWalker(node, CALL)) == [(b"/", [b"a"]), (b"/a", [b"b"]), (b"/a/b", [b"f"])]
    assert await listed(TreeWalker(node, CALL, top)) == [(b"/", [b"b"]), (b"/b", [b"f"])]


async def test_walker_skips_pruned_subdirectories(node):
    await mkdir(node, b"pruned")
    await mkdir(node, b"kept")
    walker = TreeWalker(node, CALL)
    del (await anext(walker)).subdirectories[b"pruned"]
    assert await listed(walker) == [(b"/kept", [])]


async def test_failed_listing_raises_unless_handler_accepts_it(node):
    for name in (b"a", b"b"):
        await mknod(node, name)
    readdirp, errors = node.readdirp, []

    async def fail_after_first_entry(call, fd, size, offset):
        if offset:
            raise fail(errno.EIO, "bad block")
        reply = await readdirp(call, fd, size, offset)
        return type(reply)(reply.entries[:1], False)

    node.readdirp = fail_after_first_entry
    with pytest.raises(OSError, match="bad block"):
        await listed(TreeWalker(node, CALL))
    assert await listed(TreeWalker(node, CALL, on_error=skip_unreadable)) == [(b"/", [])]
    ((_, names),) = await listed(TreeWalker(node, CALL, on_error=lambda _, error: errors.append(error.errno)))
    assert (len(names), errors) == (1, [errno.EIO])


async def test_copier_keeps_setuid_and_capabilities_across_owner_change(node):
    loc, new = await mknod(node, b"f"), NewAttributes(0o6755, 7, 8, atime_ns=1, mtime_ns=2)
    await node.setxattr(CALL, loc, xattrs := {CAPABILITY: NET_RAW})
    await copy_attributes(node, CALL, loc, new, xattrs, xattrs)
    assert attributes_to_copy((await node.stat(CALL, loc)).iatt) == new
    assert (await node.getxattr(CALL, loc, CAPABILITY)).values == xattrs


async def test_copier_replaces_only_xattrs_listed_as_present(node):
    loc, present = await mknod(node, b"f"), {"user.removed": b"1", "user.changed": b"1"}
    await node.setxattr(CALL, loc, present | {"user.other": b"1"})
    node.setattr = Mock()
    await copy_attributes(node, CALL, loc, NewAttributes(), {"user.changed": b"2"}, present)
    values = (await node.getxattr(CALL, loc, None)).values
    assert [values.get(f"user.{name}") for name in ("removed", "changed", "other")] == [None, b"2", b"1"]
    node.setattr.assert_not_called()


async def test_attributes_to_copy_omits_symlink_mode_and_unwanted_times(node):
    iatt = (await node.symlink(creating(node), b"target", Loc(parent=ROOT_GFID, name=b"l"), 0)).iatt
    assert attributes_to_copy(iatt, times=False) == NewAttributes(uid=iatt.uid, gid=iatt.gid)
