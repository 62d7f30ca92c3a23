"""A snapshot of a brick's visible state, read through its fops."""

import stat as mode_bits
from typing import Any

import attrs

from tests.support.kit.inline import as_coroutine
from volgraph.graph import ROOT_GFID, Call, Fd, Gfid, Loc
from volgraph.testing.sweeps.harness import run_inline
from volgraph.translators.storage.changelog import XATTROP_INDEX_GFID
from volgraph.translators.storage.posix import Posix

type EntryKey = tuple[Gfid, bytes]

CONTENT_MAX = 4096


def result_of(reply: Any) -> Any:
    """Return the result of a fop that does not suspend."""
    return run_inline(as_coroutine(reply))


@attrs.define
class ObjectState:
    """The attributes and contents of one object."""

    kind: int
    nlink: int
    mode: int
    owner: tuple[int, int]
    data: bytes
    target: bytes
    xattrs: dict[str, bytes]


@attrs.define
class View:
    """All entries and objects of a brick."""

    names: dict[EntryKey, Gfid] = attrs.field(factory=dict)
    objects: dict[Gfid, ObjectState] = attrs.field(factory=dict)
    adopted: set[Gfid] = attrs.field(factory=set)
    """The objects that had no gfid until this snapshot's lookups assigned one."""


def view(brick: Posix) -> View:
    """List every directory and read every object by gfid. Raise `OSError` if one is unreachable."""
    snapshot = View()
    todo = [ROOT_GFID]
    snapshot.objects[ROOT_GFID] = read_object(brick, ROOT_GFID)
    while todo:
        parent = todo.pop()
        for entry in result_of(brick.readdirp(Call(), Fd(parent), 1 << 20, 0)).entries:
            gfid = entry.gfid
            if gfid is None:
                gfid = _adopt(brick, parent, entry.name)
                snapshot.adopted.add(gfid)
            snapshot.names[parent, entry.name] = gfid
            if gfid not in snapshot.objects:
                snapshot.objects[gfid] = read_object(brick, gfid)
                if mode_bits.S_ISDIR(snapshot.objects[gfid].kind):
                    todo.append(gfid)
    return snapshot


def _adopt(brick: Posix, parent: Gfid, name: bytes) -> Gfid:
    """Assign a gfid to an entry, as a lookup from a parent translator does."""
    wanted = brick.seams.new_gfid()
    return result_of(brick.lookup(Call(xdata={"gfid-req": wanted}), Loc(parent=parent, name=name))).iatt.gfid  # type: ignore[no-any-return]


def read_object(brick: Posix, gfid: Gfid) -> ObjectState:
    iatt = result_of(brick.stat(Call(), Loc(gfid))).iatt
    kind = mode_bits.S_IFMT(iatt.mode)
    data = result_of(brick.readv(Call(), Fd(gfid), CONTENT_MAX, 0)).data if kind == mode_bits.S_IFREG else b""
    target = result_of(brick.readlink(Call(), Loc(gfid), 4096)).target if kind == mode_bits.S_IFLNK else b""
    xattrs = result_of(brick.getxattr(Call(), Loc(gfid), None)).values
    return ObjectState(
        kind, iatt.nlink, mode_bits.S_IMODE(iatt.mode), (iatt.uid, iatt.gid), bytes(data), target, dict(xattrs)
    )


def heal_index(brick: Posix) -> set[Gfid]:
    """Return the gfids in the heal index."""
    entries = result_of(brick.readdir(Call(), Fd(XATTROP_INDEX_GFID), 1 << 20, 0)).entries
    return {Gfid.from_text(entry.name.decode()) for entry in entries}
