"""Whenever `nothing_changed` is true, the healed volume is as it was before the call."""

import errno
import itertools
from contextlib import suppress

import anyio
import pytest

from tests.support.cases import nightly, soak_except
from tests.support.layered_mirror import BLOCK_BYTES, LayeredMirror
from volgraph import nothing_changed
from volgraph.testing import OK, REPLY_LOST, Phase, failing
from volgraph.testing.in_place import write_in_place

pytestmark = [pytest.mark.anyio, pytest.mark.virtual_time]

LAYERS = ["none", "write-behind", "shard", "trash", "cipher", "unify", "plugin", "nested", "server"]


async def truncate_by_open(vol, _):
    (await vol.open("/d/f", "wb")).drop()


BY_PATH = {
    "overwrite": lambda vol, _: write_in_place(vol, "/d/f", b"new text"),
    "create": lambda vol, _: vol.write_text("/d/new", "new"),
    "open": truncate_by_open,
    "makedirs": lambda vol, _: vol.makedirs("/x/y"),
    "rmtree": lambda vol, _: vol.rmtree("/d"),
    "rename": lambda vol, _: vol.rename("/d/f", "/open"),
    "unlink": lambda vol, _: vol.unlink("/d/f"),
    "link": lambda vol, _: vol.link("/d/f", "/g"),
    "truncate": lambda vol, _: vol.truncate("/d/f", 1),
    "chmod": lambda vol, _: vol.chmod("/d/f", 0o700),
}
CALLS = {
    **BY_PATH,
    "pwrite": lambda _, file: file.pwrite(b"two blocks", BLOCK_BYTES - 4),
    "ftruncate": lambda _, file: file.truncate(1),
}
FAULTS = ["quorum", "lost", "stale", "full"]
IN_CI = [
    ("none", "overwrite", "stale"),
    ("none", "makedirs", "quorum"),
    ("none", "rmtree", "quorum"),
    ("none", "pwrite", "quorum"),
    ("write-behind", "overwrite", "full"),
    ("shard", "ftruncate", "quorum"),
    ("cipher", "pwrite", "quorum"),
    ("unify", "unlink", "quorum"),
    ("plugin", "unlink", "quorum"),
    ("server", "create", "lost"),
]


async def snapshot(vol):
    found = {}
    async for parent, directories, files in vol.walk("/"):
        for name in directories + files:
            path = f"{parent}/{name}"
            found[path] = (await vol.stat(path)).st_mode, name in files and await vol.read_bytes(path)
    return found


async def populate(vol):
    """Return a file that has just been written, and so may hold an eager lock."""
    await vol.mkdir("/d")
    await write_in_place(vol, "/d/f", b"old")
    file = await vol.open("/open", "wb")
    await file.write(b"old")
    return file


async def verdict(call):
    try:
        with anyio.fail_after(600):
            await call
    except TimeoutError:
        raise
    except OSError as error:
        return nothing_changed(error)
    return None


def inject(stack, fault, after):
    """Fail two replicas once the first of them has had `after` fops. Return the list of its fops."""
    seen = []

    def decide(moment):
        if moment.child == "b":
            seen.append(moment)
        if len(seen) <= after or moment.phase is Phase.UNLOCK:  # a refused unlock would block the heal
            return OK
        if fault == "quorum":
            stack.lose_quorum()
        return {"stale": failing(errno.ESTALE), "full": failing(errno.ENOSPC)}.get(fault, REPLY_LOST)

    for link in stack.links[1:]:
        link.watch(decide)
    return seen


@pytest.mark.parametrize("strict", [nightly(False), True])
@pytest.mark.parametrize(("layer", "call", "fault"), soak_except(itertools.product(LAYERS, CALLS, FAULTS), ci=IN_CI))
async def test_refused_call_leaves_healed_volume_unchanged(strict, layer, call, fault, tmp_path):
    for after in itertools.count():
        stack = LayeredMirror(strict)
        async with stack.opened(layer, tmp_path) as vol:
            file = await populate(vol)
            before, seen = await snapshot(vol), inject(stack, fault, after)
            is_refused = await verdict(CALLS[call](vol, file))
            is_last = len(seen) <= after
            if is_refused:
                await stack.recover()
                assert await snapshot(vol) == before, f"after {after} fops"
            for link in stack.links:
                link.watch()
            file.drop()
        if is_last:
            assert is_refused is None
            break


@pytest.mark.parametrize("strict", [False, True])
@pytest.mark.parametrize("layer", LAYERS)
async def test_mirror_without_quorum_refuses(strict, layer, tmp_path):
    stack, calls = LayeredMirror(strict), BY_PATH if layer in ("write-behind", "unify", "plugin") else CALLS
    async with stack.opened(layer, tmp_path) as vol:
        file = await populate(vol)
        before = await snapshot(vol)
        stack.lose_quorum()
        if layer == "server":
            await anyio.sleep(0.5)
        assert [name for name, call in calls.items() if not await verdict(call(vol, file))] == []
        await stack.recover()
        with suppress(OSError):
            await file.close()
        assert await snapshot(vol) == before
