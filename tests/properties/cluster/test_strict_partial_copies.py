"""The disk that is the source of a recovery dies at each of its requests, while another replica is stale."""

import errno
import itertools
from contextlib import suppress
from functools import partial

import pytest

from tests.support.cluster.strict_healing import new_stores, strict_volume
from volgraph.testing import OK, failing, run
from volgraph.testing.in_place import write_in_place
from volgraph.translators.cluster.afr.strict import copying

BLOCK = 4096
ACKNOWLEDGED = b"A" * 3 * BLOCK
OFFSET = BLOCK
"""Where a write begins that reaches only replica a. It keeps the size, or a recovery would choose the smaller copy."""


async def interrupt_write(s, is_new):
    """Replica c has an old version of /f, or none if that `is_new`."""
    if not is_new:
        await s.vol.write_bytes("/f", b"old")
    await s.cut("c")
    await write_in_place(s.vol, "/f", ACKNOWLEDGED)
    await s.afr.rest()
    s.refuse("b", "writev")
    fops = []

    def fail_after_write(moment):
        fops.append(moment.fop)
        return failing(errno.EIO) if "writev" in fops[:-1] and moment.fop != "inodelk" else OK

    s.links["a"].watch(fail_after_write)
    with suppress(OSError):
        async with s.vol.open("/f", "r+b") as file:
            await file.pwrite(b"u" * (len(ACKNOWLEDGED) - OFFSET), OFFSET)
    for link in s.links.values():
        link.watch(None)
    assert [b"u" in s.tree(name)["/f"] for name in "ab"] == [True, False]


async def lose_source(requests, is_new):
    """Return whether a copy was recommended, or None if the recovery has needed fewer requests."""
    stores, numbers = new_stores(), itertools.count()
    async with strict_volume(stores) as s:
        await interrupt_write(s, is_new)
        s.links["a"].watch(lambda _: OK if next(numbers) < requests else failing(errno.EIO))
        with suppress(OSError):
            await s.vol.read_bytes("/f")
        if next(numbers) <= requests:
            return None
        await s.cut("ac")
    async with strict_volume({**stores, **new_stores("a")}) as s:
        await s.vol.heal(accept="a")
        if recommended := await s.recommended():
            assert recommended == ["source=b"]
            await s.vol.heal("/f", resolve="source=b")
        data = await s.vol.read_bytes("/f")
        assert data[:OFFSET] == ACKNOWLEDGED[:OFFSET]
        assert len(data) == len(ACKNOWLEDGED)
        assert set(data[OFFSET:]) <= set(b"Au")
        assert (await s.vol.heal()).clean
        return bool(recommended)


@pytest.mark.parametrize("is_new", [False, True])
def test_recommended_copy_has_the_acknowledged_data(monkeypatch, is_new):
    monkeypatch.setattr(copying, "BLOCK_BYTES", BLOCK)
    outcomes = []
    while None not in outcomes:
        outcomes.append(run(partial(lose_source, len(outcomes), is_new), 1).value)
    assert set(outcomes) == {True, False, None}
