"""Planted bugs in the use of clocks, and in the handling of a database whose replicas have diverged."""

import tempfile
from functools import partial
from pathlib import Path
from unittest import mock

import anyio

from tests.proofs.mutants.detectors import Mutant, by_scenario, fails, require
from tests.support.scenarios.disk_mirrors import open_disk_mirror, unmounted, write_replicated
from tests.support.simulation.clock_scenarios import seconds_measured_across_suspend, times_are_in_order
from tests.support.simulation.database_scenarios import VERSIONS, contents, diverged_database
from volgraph.graph import ROOT_GFID, Call, Loc
from volgraph.graph.runtime import seams
from volgraph.translators.cluster.afr.blame.heal import entry, inode
from volgraph.translators.cluster.afr.blame.read import lookup
from volgraph.translators.cluster.afr.blame.reconcile import databases
from volgraph.translators.cluster.afr.mirror.replica_set import ReadChoice, ReplicaSet


def spreads_attributes():
    real = ReadChoice.of
    return mock.patch.object(ReadChoice, "of", lambda self, copies, gfid, spread=False: real(self, copies, gfid, True))


async def changes_on_skewed_servers():
    require(await times_are_in_order(), "clock-independent", "a later change has an older mtime")


def system_suspend():
    return "" if anyio.run(seconds_measured_across_suspend, 600) == 600 else "sound-locks: a lease outlasts a suspend"


async def database_is_read_before_heal():
    async with diverged_database() as connect, connect(self_heal_daemon=False) as vol:
        require(await fails(contents(vol)), "split-brain-not-read", "a database is read with another replica's log")


async def database_is_healed_before_its_directory():
    async with diverged_database() as connect, connect(self_heal_daemon=False) as vol:
        afr = vol.graph.top
        await afr.heal((await afr.children[0].lookup(Call(), Loc(parent=ROOT_GFID, name=b"db"))).iatt.gfid)
        await vol.heal()
        await vol.heal(resolve="source=s0", discard=True)
        require(await contents(vol) == VERSIONS[0], "no-lost-versions", "a log is beside another replica's database")


def database_is_edited_on_a_brick():
    with tempfile.TemporaryDirectory() as directory:
        (a := Path(directory, "a")).mkdir()
        (b := Path(directory, "b")).mkdir()
        write_replicated(a, b, db=b"old")
        with unmounted(b):
            write_replicated(a, b, **{"db-wal": b"log"})
        (b / "db").write_bytes(b"checkpoint")
        with open_disk_mirror(a, b) as vol:
            vol.heal()
        return "no-lost-versions: a log is beside another replica's database" if (b / "db-wal").exists() else ""


CLOCKS_AND_DATABASES = (
    Mutant(
        "CL1",
        "a file's times come from the replica that its gfid selects",
        spreads_attributes,
        by_scenario(changes_on_skewed_servers),
    ),
    Mutant(
        "CL2",
        "a touch uses the client's clock, and a write the server's",
        partial(mock.patch.object, ReplicaSet, "reaches_only_our_servers", False),
        by_scenario(changes_on_skewed_servers),
    ),
    Mutant(
        "CL3",
        "session timers stand still during a system suspend",
        partial(mock.patch.object, seams, "boottime_here", seams.monotonic_here),
        system_suspend,
    ),
    Mutant(
        "DB1",
        "a lookup judges a database without its log",
        partial(mock.patch.object, lookup, "refuse_diverged_database"),
        by_scenario(database_is_read_before_heal),
    ),
    Mutant(
        "DB2",
        "a data heal overwrites the database of a replica that has its own log",
        partial(mock.patch.object, inode, "check_file_merge"),
        by_scenario(database_is_healed_before_its_directory),
    ),
    Mutant(
        "DB3",
        "an entry heal copies a log to a replica that has changed the database",
        partial(mock.patch.object, entry, "diverged_databases", return_value=[]),
        by_scenario(database_is_healed_before_its_directory),
    ),
    Mutant(
        "DB4",
        "a database that was changed directly on a brick counts as unchanged",
        partial(mock.patch.object, databases, "_add_edits"),
        database_is_edited_on_a_brick,
    ),
)
