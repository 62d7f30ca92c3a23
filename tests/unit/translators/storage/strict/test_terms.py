"""The conditions and summaries of `storage.strict.terms`, on both bricks."""

import errno

import pytest

import volgraph
from volgraph.graph import ROOT_GFID, ROOT_LOC, Call, Gfid, Loc
from volgraph.graph.features import NO_OBJECT, PathQuery, lookup_path, resolve
from volgraph.graph.xdata import SUMMARIES_KEY, TERMS_KEY
from volgraph.translators import Memory, Posix
from volgraph.translators.storage.strict.parking import RECORD_KEY
from volgraph.translators.storage.strict.terms import DIRTY_KEY, Record, Term, pack_conditions, unpack_summaries

pytestmark = pytest.mark.anyio

INTERNAL, DIRTY = Call(pid=-6), bytes([0, 0, 0, 1]) + bytes(8)


@pytest.fixture(params=["memory", "posix"])
async def tree(request, tmp_path):
    """A brick, and the entries of the path /a/b/file."""
    brick = Memory("m") if request.param == "memory" else Posix("p", directory=tmp_path)
    async with volgraph.open(brick) as vol:
        await vol.makedirs("/a/b")
        await vol.write_bytes("/a/b/file", b"data")
        path = [ROOT_LOC]
        for name in (b"a", b"b", b"file"):
            found = await brick.lookup(Call(), Loc(parent=path[-1].gfid, name=name))
            path.append(Loc(found.iatt.gfid, path[-1].gfid, name))
        yield brick, path[1:]


@pytest.mark.parametrize("depth", [0, 2])
@pytest.mark.parametrize(
    ("xattrs", "condition", "is_met"),
    [
        ({DIRTY_KEY: DIRTY}, Term(), True),
        ({DIRTY_KEY: DIRTY}, None, False),
        ({RECORD_KEY: Record(2, 2, 2).pack()}, None, True),
        ({RECORD_KEY: Record(2, 2, 2).pack()}, Term(2, 3), False),
        ({RECORD_KEY: Record(partial=True).pack()}, Term(), False),
        ({RECORD_KEY: b"damaged"}, None, False),
    ],
    ids=["dirty in term", "dirty", "clean", "other holders", "partial", "damaged"],
)
async def test_each_directory_of_a_path_must_meet_its_condition(tree, depth, xattrs, condition, is_met):
    brick, path = tree
    await brick.setxattr(INTERNAL, Loc(path[depth].parent), xattrs)
    conditions = {each.parent: Term() for each in path} | {path[depth].parent: condition}
    call = Call(xdata={TERMS_KEY: pack_conditions(conditions)})

    found, absent = await resolve(brick, call, [PathQuery(path[1].gfid, each) for each in (b"a/b/file", b"a/b/none")])

    if is_met:
        assert (found.size, found.term, absent) == (4, Term(), NO_OBJECT)
        assert (await lookup_path(brick, call, path)).iatt.gfid == found.gfid
    else:
        assert (found, absent) == (None, None)
        with pytest.raises(OSError) as caught:
            await lookup_path(brick, call, path)
        assert caught.value.errno == errno.ESTALE


async def test_directory_without_a_condition_is_not_searched(tree):
    brick, path = tree
    call = Call(xdata={TERMS_KEY: pack_conditions({ROOT_GFID: None, path[1].gfid: None})})

    assert await resolve(brick, call, [PathQuery(path[1].gfid, b"a/b/file")]) == [None]


async def test_only_internal_calls_get_summaries(tree):
    brick, path = tree
    asked = {SUMMARIES_KEY: path[2].gfid + Gfid(b"x" * 16)}

    reply = await brick.lookup(INTERNAL.with_xdata(asked), ROOT_LOC)

    file, missing = unpack_summaries(reply.xdata[SUMMARIES_KEY], 2)
    assert (file.size, file.nlink, missing) == (4, 1, None)
    assert not (await brick.lookup(Call(xdata=asked), ROOT_LOC)).xdata


@pytest.mark.parametrize("key", [TERMS_KEY, SUMMARIES_KEY])
@pytest.mark.parametrize("value", [1, b"short", bytes(16 * 26 * 200)], ids=["number", "short", "long"])
async def test_malformed_request_is_invalid(tree, key, value):
    brick, path = tree

    with pytest.raises(OSError) as caught:
        await brick.lookup(INTERNAL.with_xdata({key: value}), path[0])

    assert caught.value.errno == errno.EINVAL
