"""Fops that have a special meaning for GlusterFS's self-heal."""

import struct
from collections.abc import AsyncIterator, Awaitable
from pathlib import Path
from typing import Any

import pytest

from tests.support.storage.bricks import AS_ROOT
from volgraph.graph import ROOT_GFID, ROOT_LOC, Call, Fd, Graph, Loc, Translator, XattropKind
from volgraph.graph.types import Gfid
from volgraph.graph.xdata import MISSED_KEY, PATH_KEY
from volgraph.translators import Memory, Posix
from volgraph.translators.common.missed_changes import UNKNOWN, MissedChange, page_of, replica_tag, unpack
from volgraph.translators.protocol.gluster_compat import HEALER_FOPS, AnnouncedNames

pytestmark = pytest.mark.anyio

FILE = Gfid(b"f" * 16)
DIRECTORY = Gfid(b"d" * 16)
BLAME = "trusted.afr.mirror-client-1"


@pytest.fixture(params=["memory", "posix"])
async def brick(request: pytest.FixtureRequest, tmp_path: Path, anyio_backend: str) -> AsyncIterator[Translator]:
    """A brick with a directory `d` and a file `f` in its root."""
    node: Translator = Memory("m") if request.param == "memory" else Posix("p", directory=str(tmp_path))
    async with Graph(node):
        await node.mkdir(with_gfid(DIRECTORY), Loc(parent=ROOT_GFID, name=b"d"), 0o755, 0)
        await node.mknod(with_gfid(FILE), Loc(parent=ROOT_GFID, name=b"f"), 0o100644, 0, 0)
        yield node


def with_gfid(gfid: Gfid, **more: Any) -> Call:
    return Call(xdata={"gfid-req": gfid, **more})


async def healer_fop(fop: str, brick: Translator, call: Call, *args: Any) -> Any:
    reply = HEALER_FOPS[fop](brick, call, args)
    assert reply is not None
    return await reply


async def test_bulk_removexattr_removes_keys_listed_in_xdata(brick: Translator) -> None:
    values = {"user.one": b"1", "user.two": b"2", "user.three": b"3"}
    await brick.setxattr(Call(), Loc(FILE), values)

    await healer_fop(
        "removexattr", brick, Call(xdata={"user.one": b"1", "user.gone": b"", "user.three": b"3"}), Loc(FILE), ""
    )

    assert set((await brick.getxattr(Call(), Loc(FILE), None)).values) == {"user.two"}


async def test_bulk_removexattr_without_xdata_removes_nothing(brick: Translator) -> None:
    await brick.setxattr(Call(), Loc(FILE), {"user.one": b"1"})

    await healer_fop("removexattr", brick, Call(), Loc(FILE), "")

    assert set((await brick.getxattr(Call(), Loc(FILE), None)).values) == {"user.one"}


async def test_internal_mknod_of_existing_gfid_creates_hard_link(brick: Translator) -> None:
    new = Loc(parent=DIRECTORY, name=b"moved here")

    await healer_fop("mknod", brick, with_gfid(FILE, **{"glusterfs-internal-fop": b"yes"}), new, 0o100644, 0, 0)

    found = await brick.lookup(Call(), new)
    assert (found.iatt.gfid, found.iatt.nlink) == (FILE, 2)


async def test_internal_mknod_does_not_replace_existing_entry(brick: Translator) -> None:
    taken = Loc(parent=ROOT_GFID, name=b"d")

    with pytest.raises(FileExistsError):
        await healer_fop("mknod", brick, with_gfid(FILE, **{"glusterfs-internal-fop": b"yes"}), taken, 0o100644, 0, 0)

    assert (await brick.lookup(Call(), taken)).iatt.gfid == DIRECTORY


@pytest.mark.parametrize(
    ("sent", "stored"),
    [
        ((0, 0, 1), (1, 0, 1)),  # otherwise a healer would use the brick's entry index, which is empty
        ((1, 1, 1), (1, 1, 1)),
        ((1, 0, 0), (1, 0, 0)),
        ((0, 1, 0), (0, 1, 0)),
    ],
)
async def test_entry_blame_also_requests_full_directory_heal(
    brick: Translator, sent: tuple[int, ...], stored: tuple[int, ...]
) -> None:
    values = {BLAME: struct.pack(">3i", *sent), "trusted.afr.dirty": struct.pack(">3i", 0, 0, 1)}

    reply = await healer_fop("xattrop", brick, Call(), Loc(DIRECTORY), XattropKind.ADD_ARRAY, values)

    assert reply.values == {BLAME: struct.pack(">3i", *stored), "trusted.afr.dirty": values["trusted.afr.dirty"]}


async def test_moved_counter_is_stored_unchanged(brick: Translator) -> None:
    values = {f"{BLAME}.volgraph-moved": struct.pack(">3i", 0, 0, 1)}

    reply = await healer_fop("xattrop", brick, Call(), Loc(DIRECTORY), XattropKind.ADD_ARRAY, values)

    assert reply.values == values


@pytest.mark.parametrize("uid", [0, 1000])
async def test_changed_entry_is_journaled_for_each_blamed_replica(brick: Translator, uid: int) -> None:
    one, none = struct.pack(">3i", 0, 0, 1), bytes(12)
    other = "trusted.afr.mirror-client-2"

    names = AnnouncedNames()

    async def count(change: bytes, name: str, values: dict[str, bytes]) -> None:
        xdata = {"glusterfs.xattrop-entry-create": name} if name else None
        args = Loc(DIRECTORY), XattropKind.ADD_ARRAY, values
        call = names.with_journal_entries(Call(uid=uid, lk_owner=change, xdata=xdata), *args)
        await healer_fop("xattrop", brick, call, *args)

    await count(b"1", "no copy missed it", {"trusted.afr.dirty": one, BLAME: none, other: none})
    await count(b"2", "n\udcff", {"trusted.afr.dirty": one, BLAME: none, other: none})
    await count(b"2", "its new name", {"trusted.afr.dirty": one, BLAME: none, other: none})
    await count(b"1", "", {"trusted.afr.dirty": struct.pack(">3i", 0, 0, -1)})
    await count(b"1", "", {BLAME: one})
    await count(b"2", "", {"trusted.afr.dirty": struct.pack(">3i", 0, 0, -1), BLAME: one, other: none})
    await count(b"3", "said together", {BLAME: one})

    record = await brick.getxattr(Call(xdata={MISSED_KEY: page_of(DIRECTORY)}), ROOT_LOC, MISSED_KEY)
    assert list(unpack(record.values[MISSED_KEY])) == [
        MissedChange(name, replica_tag(BLAME), UNKNOWN) for name in (b"its new name", b"n\xff", b"said together")
    ]


async def test_xattrop_on_other_keys_gains_no_privileges(brick: Translator) -> None:
    if isinstance(brick, Posix) and not AS_ROOT:
        pytest.skip("NOT RUN: a posix brick's checks of its callers' permissions (needs root)")
    call = Call(uid=1000, xdata={"glusterfs.xattrop-entry-create": "n"})
    values = {BLAME: struct.pack(">3i", 0, 0, 1), "trusted.own": bytes(3) + b"\1"}
    with pytest.raises(PermissionError):
        await healer_fop("xattrop", brick, call, Loc(DIRECTORY), XattropKind.ADD_ARRAY, values)


async def test_negative_counters_clear_blame(brick: Translator) -> None:
    def add(*counters: int) -> Awaitable[Any]:
        values = {BLAME: struct.pack(">3i", *counters)}
        return healer_fop("xattrop", brick, Call(), Loc(DIRECTORY), XattropKind.ADD_ARRAY, values)

    await add(0, 0, 2)
    await add(-2, 0, -2)

    assert not any((await brick.getxattr(Call(), Loc(DIRECTORY), BLAME)).values[BLAME])


@pytest.mark.parametrize(
    ("fop", "args"),
    [
        ("removexattr", (Loc(FILE), "user.one")),
        ("mknod", (Loc(parent=ROOT_GFID, name=b"new"), 0o100644, 0, 0)),
        ("xattrop", (Loc(FILE), XattropKind.ADD_ARRAY, {"user.count": bytes(12)})),
    ],
)
def test_ordinary_call_gets_no_healer_handling(fop: str, args: tuple[Any, ...]) -> None:
    assert HEALER_FOPS[fop](Memory("m"), with_gfid(FILE), args) is None


async def test_brick_serves_pathinfo_and_gfid2path(tmp_path: Path) -> None:
    brick = Posix("p", directory=str(tmp_path))
    async with Graph(brick):
        place = (await brick.getxattr(Call(), ROOT_LOC, "trusted.glusterfs.pathinfo")).values
        await brick.mknod(with_gfid(FILE), Loc(parent=ROOT_GFID, name=b"f"), 0o100644, 0, 0)
        path = (await brick.getxattr(Call(), Loc(FILE), "glusterfs.gfid2path")).values

    assert place["trusted.glusterfs.pathinfo"].startswith(b"<POSIX(%b):" % bytes(tmp_path))
    assert path == {"glusterfs.gfid2path": f"<gfid:{FILE.text}>".encode()}


async def test_brick_reports_current_path_of_directory(brick: Translator) -> None:
    below = Gfid(bytes([7]) * 16)
    await brick.mkdir(with_gfid(below), Loc(parent=DIRECTORY, name=b"a \xff"), 0o755, 0)
    paths = [(await brick.getxattr(Call(), Loc(gfid), PATH_KEY)).values[PATH_KEY] for gfid in (ROOT_GFID, below, FILE)]
    assert paths == [b"/", b"/d/a \xff", f"<gfid:{FILE.text}>".encode()]

    await brick.rename(Call(), Loc(parent=DIRECTORY, name=b"a \xff"), Loc(parent=ROOT_GFID, name=b"up"))
    assert (await brick.getxattr(Call(), Loc(below), PATH_KEY)).values == {PATH_KEY: b"/up"}


async def test_entry_changes_index_exists_and_is_empty(brick: Translator) -> None:
    key = "glusterfs.xattrop_entry_changes_gfid"
    await brick.xattrop(Call(), Loc(DIRECTORY), XattropKind.ADD_ARRAY, {BLAME: struct.pack(">3i", 1, 0, 1)})

    gfid = Gfid((await brick.getxattr(Call(), ROOT_LOC, key)).values[key])

    fd = Fd(gfid, is_dir=True)
    await brick.opendir(Call(), Loc(gfid), fd)

    assert (await brick.readdir(Call(), fd, 4096, 0)).entries == []
    assert gfid == (await brick.lookup(Call(), Loc(gfid))).iatt.gfid
    brick.release(fd)
