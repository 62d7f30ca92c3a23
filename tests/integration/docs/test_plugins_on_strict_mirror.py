"""Every plugin of the README, the manual, examples/ and `volgraph new` works above and below a strict mirror."""

import ast
import errno
import os
import re
from functools import partial
from itertools import count

import anyio
import pytest

import volgraph
from examples.quorum import Quorum
from examples.quota import Quota
from tests.support.cases import nightly
from tests.support.docs import code_blocks
from tests.support.paths import ROOT
from volgraph import testing
from volgraph.cli.new import files_of
from volgraph.graph import ROOT_GFID, Call, Fd, Loc, NewAttributes
from volgraph.testing.in_place import write_in_place
from volgraph.translators import Afr, Memory

PLUGIN = re.compile(r"^class (\w+)\((?:\w+\.)?(?:Translator|ChangeHook|Path\w+|BlockTransform)\b", re.MULTILINE)
NOT_FILE_SYSTEMS = {"NoSync", "NoXdata", "Retry", "Group", "Quorum"}
"""Deliberate bugs, skeletons, and a replicator that lacks most fops."""
BRICKS, CLUSTERS = {"SqliteBrick", "FsspecBrick"}, {"Backup", "WriteAll"}
NOT_REPLICAS = {*BRICKS, *CLUSTERS, "NoCase"}
OUTAGE = "write /f 5000; write /g 9; offline b; rename /f /h; overwrite /h 4000 300; unlink /g"


def programs():
    for page in (ROOT / "README.md", *sorted(ROOT.glob("docs/**/*.md"))):
        yield from (text for language, text in code_blocks(page) if language == "python")
    yield from (path.read_text("utf-8") for path in sorted(ROOT.glob("examples/**/*.py")))
    yield from files_of("generated").values()


SOURCES = {name: text for text in programs() for name in PLUGIN.findall(text) if name not in NOT_FILE_SYSTEMS}


def load(name):
    """Return a plugin's class, without running the program that follows it."""
    module, names = ast.parse(SOURCES[name]), {"__name__": __name__}
    end = next(each.lineno for each in module.body if isinstance(each, ast.ClassDef) and each.name == name)
    functions = ast.FunctionDef | ast.AsyncFunctionDef
    module.body = [each for each in module.body if each.lineno <= end or isinstance(each, functions)]
    exec(compile(module, name, "exec"), names)
    return names[name]


def check(name, replay, directory):
    make, paths = partial(load(name), "plugin"), (f"{directory}/{number}" for number in count())
    options = {"Quota": {"limit": "1GB"}, "Meter": {"output": next(paths)}}.get(name, {})
    arguments = {
        "SqliteBrick": {"brick": lambda: make(database=next(paths))},
        "FsspecBrick": {"brick": lambda: make(url=f"memory://{next(paths)}")},
        **{each: {"factory": make, "children": 2} for each in CLUSTERS},
    }.get(name, {"factory": lambda child: make([child], **options)})
    return testing.check_translator(**arguments, replay=replay, examples=1)


def test_plugins_are_found_in_every_source():
    assert {"ReadCounter", "Audit", "AuditLog", "Checksum", "Quota", "Generated", *NOT_REPLICAS} <= SOURCES.keys()


@pytest.mark.parametrize("steps", [pytest.param(OUTAGE, id="one-outage"), nightly("", id="all")])
@pytest.mark.parametrize("name", sorted(SOURCES.keys() - BRICKS))
def test_plugin_works_above_strict_mirror(name, steps, tmp_path):
    assert check(name, f"above-strict: {steps}", tmp_path).passed


@pytest.mark.parametrize(
    "case", [pytest.param(f"leg-strict: {OUTAGE}", id="one-outage"), nightly("leg-strict"), nightly("served-strict")]
)
@pytest.mark.parametrize("name", sorted(SOURCES))
def test_plugin_works_as_strict_replica_or_is_left_out(name, case, tmp_path):
    stats = check(name, case, tmp_path)

    assert case.partition(":")[0] in (stats.left_out if name in NOT_REPLICAS else stats.passed), stats


# --- with their limits in force ---------------------------------------------------------------------------------------

FILTERS = sorted(SOURCES.keys() - BRICKS - CLUSTERS)
LIMITS = {"Generated": {"largest": 1024}, "Quota": {"limit": 1024}}
REFUSALS = {"Generated": errno.EFBIG, "Quota": errno.EDQUOT, "NoExe": errno.EPERM}
FORBIDDEN, DATA = "/large.exe", b"x" * 2000
"""A file that exceeds every limit."""


def limited(name, child, directory):
    options = {**LIMITS, "Meter": {"output": directory / "totals"}}.get(name, {})
    return load(name)("plugin", [child], **options)


def linked_bricks():
    return [testing.FaultInjector(f"{name}-link", [Memory(f"{name}-disk")]) for name in "abc"]


def bypassing(vol, node):
    return volgraph.Volume(vol.graph.subgraph(node), umask=0o022)


async def assert_heals(vol):
    await anyio.sleep(30)
    assert (await vol.heal()).clean
    assert (await vol.health()).verdict == "healthy"


async def assert_checks_versions(vol):
    first = await vol.put("/f", b"1", if_version=None)
    await vol.put("/f", b"2", if_version=first)
    with pytest.raises(volgraph.VersionConflictError):
        await vol.put("/f", b"3", if_version=first)
    assert await vol.read_bytes("/f") == b"2"


async def assert_refuses(name, vol):
    with pytest.raises(OSError) as caught:
        await vol.put(FORBIDDEN, DATA)
    assert caught.value.errno == REFUSALS[name]


@pytest.mark.anyio
@pytest.mark.virtual_time
@pytest.mark.parametrize("name", FILTERS)
async def test_plugin_above_mirror_keeps_its_limit_conditions_and_heals(name, tmp_path):
    links = linked_bricks()
    mirror = Afr.recommended("mirror", links)
    async with volgraph.open(limited(name, mirror, tmp_path)) as vol:
        await assert_checks_versions(vol)
        if name in REFUSALS:
            await assert_refuses(name, vol)
        links[2].go_down()
        await (bypassing(vol, mirror) if name in REFUSALS else vol).put(FORBIDDEN, DATA)
        links[2].come_up()
        await assert_heals(vol)

        links[0].go_down()
        assert await vol.read_bytes(FORBIDDEN) == DATA


@pytest.mark.anyio
@pytest.mark.virtual_time
@pytest.mark.parametrize("outage", [False, True], ids=["online", "offline"])
@pytest.mark.parametrize("name", sorted({*FILTERS} - NOT_REPLICAS))
async def test_plugin_on_one_replica_lets_a_heal_exceed_its_limit(name, outage, tmp_path):
    a, b, c = linked_bricks()
    plugin = limited(name, c, tmp_path)
    async with volgraph.open(Afr.recommended("mirror", [a, b, plugin])) as vol:
        await assert_checks_versions(vol)
        if outage:
            c.go_down()
        await vol.put(FORBIDDEN, DATA)
        await vol.link(FORBIDDEN, "/link.exe")
        await vol.symlink(FORBIDDEN, "/symlink.exe")
        await vol.rename("/f", "/moved.exe")
        if outage:
            c.come_up()
        await assert_heals(vol)

        replica = bypassing(vol, plugin)
        for path in FORBIDDEN, "/link.exe", "/symlink.exe":
            assert await replica.read_bytes(path) == DATA
        assert await replica.read_bytes("/moved.exe") == b"2"


@pytest.mark.anyio
@pytest.mark.virtual_time
@pytest.mark.parametrize("name", REFUSALS)
async def test_limit_of_one_replica_refuses_a_client(name, tmp_path):
    """The other replicas outvote it, so only the mirror sees the refusal."""
    errors = []

    class Recorder(volgraph.Translator):
        async def relay(self, fop, *args, **kwargs):
            try:
                return await super().relay(fop, *args, **kwargs)
            except OSError as error:
                errors.append(error.errno)
                raise

    replica = Recorder("recorder", [limited(name, Memory("c"), tmp_path)])
    async with volgraph.open(Afr.recommended("mirror", [Memory("a"), Memory("b"), replica])) as vol:
        await vol.put(FORBIDDEN, DATA)
        assert REFUSALS[name] in errors
        await assert_heals(vol)


@pytest.mark.anyio
@pytest.mark.parametrize("name", sorted(BRICKS))
async def test_storage_backend_checks_versions(name, tmp_path):
    options = {"SqliteBrick": {"database": str(tmp_path / "db")}, "FsspecBrick": {"url": f"memory://{tmp_path}"}}
    async with volgraph.open(load(name)("plugin", **options[name])) as vol:
        await assert_checks_versions(vol)


GROWTH = {
    "writev": lambda top, fd, size: top.writev(Call(), fd, b"x", size - 1),
    "append": lambda top, fd, size: top.writev(Call(), fd, bytes(size - 1000), 0, os.O_APPEND),
    "truncate": lambda top, fd, size: top.truncate(Call(), Loc(fd.gfid), size),
    "ftruncate": lambda top, fd, size: top.ftruncate(Call(), fd, size),
    "setattr": lambda top, fd, size: top.setattr(Call(), Loc(fd.gfid), NewAttributes(size=size)),
    "fsetattr": lambda top, fd, size: top.fsetattr(Call(), fd, NewAttributes(size=size)),
    "fallocate": lambda top, fd, size: top.fallocate(Call(), fd, 0, 0, size),
    "zerofill": lambda top, fd, size: top.zerofill(Call(), fd, 0, size),
    "copy_file_range": lambda top, fd, size: top.copy_file_range(Call(), fd, 0, fd, 1000, size - 1000),
}


@pytest.mark.anyio
@pytest.mark.parametrize("way", GROWTH)
@pytest.mark.parametrize("name", LIMITS)
async def test_size_limit_covers_every_way_to_grow_a_file(name, way, tmp_path):
    top = limited(name, Memory("brick"), tmp_path)
    async with volgraph.open(top) as vol:
        await write_in_place(vol, "/f", bytes(1000))
        fd = Fd((await top.lookup(Call(), Loc(parent=ROOT_GFID, name=b"f"))).iatt.gfid, os.O_RDWR)
        with pytest.raises(OSError) as caught:
            await GROWTH[way](top, fd, 1025)
        await GROWTH[way](top, fd, 1024)

        assert (caught.value.errno, (await vol.stat("/f")).st_size) == (REFUSALS[name], 1024)


@pytest.mark.parametrize("name", LIMITS)
def test_file_above_the_size_limit_can_shrink(name, tmp_path):
    brick = Memory("brick")
    with volgraph.open_sync(brick) as vol:
        write_in_place(vol, "/f", DATA)
    with volgraph.open_sync(limited(name, Memory("brick", store=brick.store), tmp_path)) as vol:
        vol.truncate("/f", 1500)

        assert vol.read_bytes("/f") == DATA[:1500]


def test_quorum_example_works_above_strict_mirror():
    def stack(disks):
        return Quorum("quorum", [Afr.recommended("mirror", disks[:3]), *disks[3:]])

    stats = testing.check_consistency(stack, copies=5, replay="3 a dies; 3 d dies; 5 one put x")

    assert stats.met["puts acknowledged"] == 1


@pytest.mark.anyio
@pytest.mark.virtual_time
async def test_quota_on_each_strict_replica_counts_healed_changes():
    links = [testing.FaultInjector(f"{name}-link", [Memory(f"{name}-disk")]) for name in "abc"]
    quotas = [Quota(link.name[0], [link], limit="1MB") for link in links]
    async with volgraph.open(Afr.recommended("mirror", quotas)) as vol:
        await vol.mkdir("/d")
        await vol.write_bytes("/d/a", bytes(6000))
        for change, used in (partial(vol.rename, "/d/a", "/d/b"), 6000), (partial(vol.rmtree, "/d"), 0):
            links[0].go_down()
            await change()
            links[0].come_up()
            await anyio.sleep(30)
            assert (await vol.heal()).clean
            await anyio.sleep(60)

            assert [quota.used for quota in quotas] == [used] * 3
