"""The ways to grow in docs/guide/capacity.md work as the page says."""

import shutil

import pytest

import volgraph
from tests.support.docs import section
from tests.support.paths import ROOT
from volgraph.translators import Afr, Memory, Unify


def test_second_volume_gets_new_files_and_first_keeps_old_ones(reader):
    reader.follow(section("guide/capacity.md", "Add a second volume"))
    shutil.copy(ROOT / "examples/two_volumes.py", reader.directory)
    reader.run("echo old >old.txt && volgraph cp old.txt data.vol:/")
    program = 'from two_volumes import *; print(create("new.txt", b"new"), load("data/old.txt"))'

    assert reader.run(f"python -c '{program}'") == "more/new.txt b'old\\n'\n"
    stored = {brick: [path.name for path in (reader.directory / brick).glob("*.txt")] for brick in "abcdef"}
    assert stored == {brick: ["old.txt" if brick in "abc" else "new.txt"] for brick in "abcdef"}


def test_pool_stores_a_file_on_all_replicas_of_one_mirror(reader):
    reader.follow(section("guide/capacity.md", "Pool mirrors"))
    reader.run("volgraph cp films.vol films.vol:/file")

    holders = sorted(path.parent.name for path in reader.directory.glob("??/file"))
    assert holders in (["a1", "a2", "a3"], ["b1", "b2", "b3"])


def strict_mirror(name):
    return Afr(name, [Memory(f"{name}-{replica}", size_limit=1 << 20) for replica in "abc"])


@pytest.mark.anyio
async def test_volume_grows_with_its_last_brick():
    sizes = []
    async with volgraph.open(mirror := strict_mirror("mirror")) as vol:
        for brick in mirror.children:
            brick.size_limit = 4 << 20
            space = await vol.statvfs("/")
            sizes.append(space.f_blocks * space.f_frsize >> 20)

    assert sizes == [1, 1, 4]


@pytest.mark.anyio
async def test_pool_of_strict_mirrors_checks_versions():
    pool = Unify("pool", [strict_mirror("first"), strict_mirror("second")], namespace=strict_mirror("names"))
    async with volgraph.open(pool) as vol:
        first = await vol.put("/file", b"first", if_version=None)
        await vol.put("/file", b"second", if_version=first)
        with pytest.raises(volgraph.VersionConflictError):
            await vol.put("/file", b"third", if_version=first)

        assert await vol.read_bytes("/file") == b"second"
