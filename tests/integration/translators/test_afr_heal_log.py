"""Each heal logs its path, sinks, source and rule: at INFO if it overwrites or removes something, else at DEBUG."""

import logging
import os
import shutil
from contextlib import asynccontextmanager

import pytest

import volgraph
from tests.support.cluster.bench import afr_of, mirror
from tests.support.rules import blame_mirror
from tests.support.waiting import until
from volgraph.graph import Loc
from volgraph.testing.in_place import write_in_place
from volgraph.translators import Client, Posix, Server
from volgraph.translators.cluster.afr.blame.heal import batch
from volgraph.translators.cluster.afr.blame.heal.entry import RULE_TEXTS
from volgraph.translators.cluster.afr.blame.reconcile.entry import Rule
from volgraph.translators.cluster.afr.mirror.heal.decisions import HealStep

pytestmark = pytest.mark.anyio

FILES = ("/d/f", "/d/g")
each_executor = pytest.mark.parametrize("size", [1, batch.BYTES_MAX], ids=["batch", "alone"])


class Disks:
    """Two disks that are mirrored directly or through a server. Each `open` is a new client."""

    def __init__(self, root, is_served, caplog):
        self.root, self.is_served, self.caplog = root, is_served, caplog

    @asynccontextmanager
    async def open(self, offline="", **options):
        options = {"self_heal_daemon": False, "quorum_type": "none", "ensure_durability": False, **options}
        paths = {name: str(self.root / ("unmounted" if name == offline else name)) for name in "ab"}
        bricks = [Posix(name, directory=path, reserve=0) for name, path in paths.items()]
        if offline or not self.is_served:
            async with volgraph.open(blame_mirror("mirror", bricks, **options)) as volume:
                yield volume
            return
        server = Server(
            "server", bricks, bind_address="127.0.0.1", listen_port=0, auth=dict.fromkeys("ab", "127.0.0.1")
        )
        async with volgraph.Graph(server):
            clients = [
                Client(name, remote_host="127.0.0.1", remote_port=server.port, remote_subvolume=name) for name in "ab"
            ]
            async with volgraph.open(blame_mirror("mirror", clients, **options)) as volume:
                await volume.graph.heard_from_all(60)
                yield volume

    async def fill(self, data=b"old", offline="", paths=FILES):
        async with self.open(offline) as volume:
            for path in paths:
                await write_in_place(volume, path, data)

    async def heal(self, options=None, **request):
        """Heal, and return the INFO lines."""
        async with self.open(**options or {}) as volume:
            self.caplog.clear()
            assert (await volume.heal(**request)).clean
            assert "secret" not in self.caplog.text
            return lines(self.caplog)


def lines(caplog, level=logging.INFO):
    records = [each for each in caplog.records if each.module == "decisions" and each.levelno == level]
    return sorted(each.getMessage().removeprefix("mirror: ") for each in records)


@pytest.fixture(params=["local", "served"])
async def disks(request, tmp_path, caplog):
    caplog.set_level(logging.DEBUG, "volgraph.afr")
    for name in "ab":
        (tmp_path / name).mkdir()
    disks = Disks(tmp_path, False, caplog)
    async with disks.open() as volume:
        await volume.mkdir("/d")
    await disks.fill()
    disks.is_served = request.param == "served"
    return disks


@each_executor
async def test_missed_write_logs_one_line_per_file(disks, size):
    await disks.fill(b"secret" * size, offline="b")
    rule = "b missed writes (blamed by a)"
    assert await disks.heal() == [f"overwriting the contents of {path} on b from a: {rule}" for path in FILES]


@pytest.mark.parametrize("paths", [FILES, ["/d"]], ids=["batch", "alone"])
async def test_missed_xattr_is_logged_without_its_value(disks, paths):
    async with disks.open(offline="a") as volume:
        for path in paths:
            await volume.setxattr(path, "user.key", b"secret")
    rule = "a missed attribute changes (blamed by b)"
    assert await disks.heal() == [f"overwriting the attributes of {path} on a from b: {rule}" for path in paths]


@each_executor
async def test_created_files_are_logged_only_at_debug(disks, size, caplog):
    """Small files take `DirectCopy` between local disks, and `MissingFiles` behind a server."""
    paths = [f"/d/new{number}" for number in range(batch.SYNCED_MIN)]
    await disks.fill(b"secret" * size, "b", paths)
    assert await disks.heal() == []
    created = [line for line in lines(caplog, logging.DEBUG) if line.startswith("creating")]
    assert created == [f"creating {path} on b from a: it is missing there" for path in paths]


async def test_removed_tree_logs_every_path_escaped(disks):
    await disks.fill(paths=["/d/two\nlines"])
    async with disks.open(offline="b") as volume:
        await volume.rmtree("/d")
    paths, rule = ("/d", *FILES, "/d/two\\nlines"), "b missed its removal or replacement"
    assert await disks.heal() == [f"removing {path} on b to match a: {rule}" for path in paths]


async def test_missed_rename_logs_both_paths(disks):
    async with disks.open(offline="b") as volume:
        await volume.rename("/d/f", "/d/h")
    assert await disks.heal() == ["moving /d/f to /d/h on b to match a: b has it at an outdated location"]


async def test_merge_of_new_directories_is_logged(disks):
    for name in "ab":
        async with disks.open(offline=name) as volume:
            await volume.mkdir("/e")
    assert sum(line.startswith("merging the directory /e on ") for line in await disks.heal()) == 1


@pytest.mark.parametrize("path", ["/d/f", "/d/new"], ids=["contents", "entry"])
@pytest.mark.parametrize("discard", [False, True])
async def test_resolution_logs_policy_and_conflict_copy(disks, path, discard):
    for name in "ab":
        await disks.fill(b"secret " + name.encode(), name, [path])
    logged = await disks.heal(resolve="source=a", discard=discard)
    assert logged
    assert all(f"{path} on b" in line and "the operator resolved a conflict (source=a" in line for line in logged)
    saved = [line.rpartition(" ")[2] for line in logged if line.startswith("saving")]
    assert saved == [each.name for each in disks.root.glob("b/d/*.conflict-*")]
    assert bool(saved) != discard


async def test_scrub_logs_propagated_edit(disks):
    async with disks.open() as volume:
        await volume.utime("/d/f", (1000, 1000))
    assert await disks.heal(verify=True) == []
    (disks.root / "b/d/f").write_bytes(b"secret")
    os.utime(disks.root / "b/d/f", (2000, 2000))
    expected = "overwriting the contents of /d/f on a from b: the copies differ (edited on b)"
    assert await disks.heal(verify=True) == [expected]


async def test_resync_logs_replaced_and_saved_file(disks, caplog):
    shutil.rmtree(disks.root / "b")
    (disks.root / "b/d").mkdir(parents=True)
    (disks.root / "b/d/f").write_bytes(b"secret")
    async with disks.open() as volume:
        await volume.graph.top.accept("b")
        assert (await volume.heal(verify=True)).clean
    assert "overwriting the contents of /d/f on b from a: b is being resynced" in lines(caplog)
    assert any(line.startswith("saving /d/f on b as a conflict copy") for line in lines(caplog))


async def test_lower_replica_count_logs_dropped_contents(disks):
    expected = (
        "dropping the contents of /d/f on b, and keeping those on a: option replicate sets its replica count to 1"
    )
    assert await disks.heal({"replicate": "f:1,*:2"}) == [expected]


async def test_background_heal_logs_paths(disks, caplog):
    await disks.fill(b"new", "b", ["/d/f"])
    async with disks.open(self_heal_daemon=True):
        await until(lambda: lines(caplog))
    assert lines(caplog) == ["overwriting the contents of /d/f on b from a: b missed writes (blamed by a)"]


async def test_disabled_level_costs_no_fop(caplog):
    caplog.set_level(logging.INFO, "volgraph.afr")
    async with mirror() as bench:
        afr, moment = afr_of(bench), bench.fop_counts()
        afr.heal_log.record(HealStep.FILL_DATA, Loc(afr.seams.new_gfid()), [1], [0], "rule")
        await afr.heal_log.flush()
        assert bench.fops_since(moment) == [[], []]


@pytest.mark.parametrize("closes_first", [False, True])
async def test_object_without_path_is_logged_by_gfid(caplog, closes_first):
    caplog.set_level(logging.INFO, "volgraph.afr")
    async with mirror() as bench:
        afr = afr_of(bench)
        gfid = afr.seams.new_gfid()
        afr.heal_log.record(HealStep.OVERWRITE_DATA, Loc(gfid), [1], [0], "rule")
        if not closes_first:
            await afr.heal_log.flush()
    (line,) = lines(caplog)
    assert gfid.text in line


def test_every_entry_rule_has_a_log_text():
    assert RULE_TEXTS.keys() == set(Rule)
