"""A reload refuses to drop the only copy of files."""

import shutil

import pytest

import volgraph
from tests.support.reloading import edit

pytestmark = pytest.mark.anyio

NAMES = [f"/dir/{number}" for number in range(24)]


def bricks(names):
    return "".join(f"volume {name}\n type storage/posix\n option directory {name}\nend-volume\n" for name in names)


SINGLE = bricks("b")
POOL = bricks("abn") + (
    "volume top\n type cluster/unify\n option namespace n\n option scheduler rr\n subvolumes a b\nend-volume\n"
)
SPREAD = bricks("ab") + "volume top\n type cluster/distribute\n subvolumes a b\nend-volume\n"
DROP, REPOINT = ("subvolumes a b", "subvolumes a"), ("directory b", "directory empty")
TYPOS = {
    "only brick": (SINGLE, REPOINT),
    "dropped from a pool": (POOL, DROP),
    "directory in a pool": (POOL, REPOINT),
    "namespace": (POOL, ("directory n", "directory empty")),
    "dropped from distribute": (SPREAD, DROP),
    "directory in distribute": (SPREAD, REPOINT),
}


@pytest.fixture
def spec(tmp_path):
    for name in ("a", "b", "n", "empty"):
        (tmp_path / name).mkdir()
    return tmp_path / "test.vol"


async def fill(spec, text):
    spec.write_text(text)
    async with volgraph.open(spec) as vol:
        await vol.mkdir("/dir")
        for name in NAMES:
            await vol.write_bytes(name, name.encode())


async def contents(vol):
    return [(await vol.read_bytes(name)).decode() for name in NAMES]


@pytest.mark.parametrize("typo", TYPOS)
async def test_spec_that_loses_files_needs_anyway(spec, typo):
    text, change = TYPOS[typo]
    await fill(spec, text)
    async with volgraph.open(spec, reloadable=True) as vol:
        edit(spec, *change)
        for _ in range(2):
            with pytest.raises(OSError, match="does not reach the files of"):
                await vol.reconfigure()
            assert await contents(vol) == NAMES
        await vol.reconfigure(anyway=True)
        with pytest.raises(OSError):
            await contents(vol)


@pytest.mark.parametrize("text", [SINGLE, POOL], ids=["single", "pool"])
async def test_reload_accepts_brick_moved_with_its_files(spec, tmp_path, text):
    await fill(spec, text)
    async with volgraph.open(spec, reloadable=True) as vol:
        (tmp_path / "b").rename(tmp_path / "empty")
        edit(spec, *REPOINT)
        await vol.reconfigure()
        assert await contents(vol) == NAMES


async def test_drained_disk_can_be_dropped(spec):
    await fill(spec, POOL)
    async with volgraph.open(spec, reloadable=True) as vol:
        await vol.admin.drain("b")
        edit(spec, *DROP)
        await vol.reconfigure()
        assert await contents(vol) == NAMES


async def test_failed_disk_can_be_replaced(spec, tmp_path):
    await fill(spec, POOL)
    async with volgraph.open(spec, reloadable=True) as vol:
        shutil.rmtree(tmp_path / "b")
        edit(spec, *REPOINT)
        await vol.reconfigure()
        await vol.admin.accept("b")
        assert (tmp_path / "empty/.glusterfs").is_dir()
