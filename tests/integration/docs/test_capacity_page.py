"""The ways to grow in docs/guide/capacity.md work as the page says."""

import pytest

import volgraph
from tests.support.docs import section
from volgraph.translators import Afr, Memory, Unify


def test_second_volume_gets_new_files_and_first_keeps_old_ones(reader):
    reader.follow(section("guide/capacity.md", "Add a second volume"))

    stored = {brick: [path.name for path in (reader.directory / brick).glob("*.txt")] for brick in "abcdef"}
    assert stored == {brick: ["old.txt" if brick in "abc" else "new.txt"] for brick in "abcdef"}


def recommended(name):
    return Afr.recommended(name, [Memory(f"{name}-{replica}", size_limit=1 << 20) for replica in "abc"])


@pytest.mark.anyio
async def test_volume_grows_with_its_last_brick():
    sizes = []
    async with volgraph.open(mirror := recommended("mirror")) as vol:
        for brick in mirror.children:
            brick.size_limit = 4 << 20
            space = await vol.statvfs("/")
            sizes.append(space.f_blocks * space.f_frsize >> 20)

    assert sizes == [1, 1, 4]


@pytest.mark.anyio
async def test_pool_of_recommended_mirrors_checks_versions():
    pool = Unify("pool", [recommended("first"), recommended("second")], namespace=recommended("names"))
    async with volgraph.open(pool) as vol:
        first = await vol.put("/file", b"first", if_version=None)
        await vol.put("/file", b"second", if_version=first)
        with pytest.raises(volgraph.VersionConflictError):
            await vol.put("/file", b"third", if_version=first)

        assert await vol.read_bytes("/file") == b"second"
