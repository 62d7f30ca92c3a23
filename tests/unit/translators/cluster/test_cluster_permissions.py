"""Clusters pass the caller's credentials to their bricks, so all bricks deny alike and nothing needs healing."""

import errno
import os
from collections.abc import Iterable

import pytest

from tests.support.rules import blame_mirror
from volgraph.graph import ROOT_GFID, Call, Graph, Loc, NewAttributes, Translator
from volgraph.testing.conformance.catalog import contracts
from volgraph.testing.conformance.harness import Contract, FopBench, at
from volgraph.testing.conformance.permissions import permissions
from volgraph.translators import Memory, Unify

pytestmark = [pytest.mark.anyio, pytest.mark.virtual_time]

OTHER_USER = Call(1236, 2346, lk_owner=b"stranger")


def brick_only_contracts() -> Iterable[Contract]:
    for_clusters = contracts(brick=False)
    return [contract for contract in permissions.contracts if contract not in for_clusters]


@pytest.mark.parametrize("contract", brick_only_contracts(), ids=lambda contract: contract.title)
async def test_mirror_satisfies_brick_permission_contracts(contract: Contract) -> None:
    await contract.prove(blame_mirror("mirror", [Memory("a"), Memory("b")]))


@pytest.mark.parametrize("kind", ["mirror", "unify"])
async def test_denied_fops_leave_no_pending_counters_or_locks(kind: str) -> None:
    bricks = [Memory("a"), Memory("b"), Memory("names")]
    top: Translator = (
        blame_mirror("mirror", bricks) if kind == "mirror" else Unify("all", bricks[:2], namespace=bricks[2])
    )
    async with Graph(top) as graph:
        assert await graph.up(5)
        bench = FopBench(top)
        directory = await bench.directory(b"d")
        file = await bench.file(b"f", b"DATA", directory, mode=0o600)
        fd = bench.new_fd()
        make = OTHER_USER.with_xdata({"gfid-req": bench.new_gfid()})
        flags = os.O_RDWR | os.O_CREAT | os.O_EXCL
        await bench.refuses(errno.EACCES, top.create, make, at(directory, b"n"), flags, 0o644, 0, fd)
        await bench.refuses(errno.EACCES, top.mkdir, make, at(directory, b"n"), 0o755, 0)
        await bench.refuses(errno.EACCES, top.unlink, OTHER_USER, at(directory, b"f"))
        await bench.refuses(errno.EACCES, top.rename, OTHER_USER, at(directory, b"f"), at(ROOT_GFID, b"g"))
        await bench.refuses(errno.EACCES, top.truncate, OTHER_USER, Loc(file), 0)
        await bench.refuses(errno.EACCES, top.writev, OTHER_USER, bench.new_fd(file), b"X", 0)
        await bench.refuses(errno.EPERM, top.setattr, OTHER_USER, Loc(file), NewAttributes(mode=0o666))
        await bench.refuses(errno.EACCES, top.setxattr, OTHER_USER, Loc(file), {"user.a": b"1"})
        await bench.top.writev(bench.call(), await bench.opened(file), b"MORE", 0)
        bench.close_all()

        contents = {brick.name: set(brick.image()) for brick in bricks}
        assert all("/d/n" not in paths and "/g" not in paths for paths in contents.values())
    assert [brick.marks() for brick in bricks] == [{}, {}, {}]
    assert sum(brick.locks.held + brick.locks.waiting for brick in bricks) == 0
