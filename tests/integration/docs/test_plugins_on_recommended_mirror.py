"""Every plugin of the README, the manual, examples/ and `volgraph new` works above and below the recommended mirror."""

import ast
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
from volgraph.translators import Afr, Memory

PLUGIN = re.compile(r"^class (\w+)\((?:volgraph\.)?(?:Translator|ChangeHook|Path\w+|BlockTransform)\b", re.MULTILINE)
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
def test_plugin_works_above_recommended_mirror(name, steps, tmp_path):
    assert check(name, f"above-strict: {steps}", tmp_path).passed


@pytest.mark.parametrize(
    "case", [pytest.param(f"leg-strict: {OUTAGE}", id="one-outage"), nightly("leg-strict"), nightly("served-strict")]
)
@pytest.mark.parametrize("name", sorted(SOURCES))
def test_plugin_works_as_strict_replica_or_is_left_out(name, case, tmp_path):
    stats = check(name, case, tmp_path)

    assert case.partition(":")[0] in (stats.left_out if name in NOT_REPLICAS else stats.passed), stats


def test_quorum_example_works_above_recommended_mirror():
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
