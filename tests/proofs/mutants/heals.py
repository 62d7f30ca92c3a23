"""Planted bugs in the choice of heal sources and sinks, and in the blame of offline and new replicas."""

import errno
from collections.abc import Collection, Iterator
from contextlib import AbstractContextManager, contextmanager, suppress
from typing import Any
from unittest import mock

import attrs

from tests.proofs.mutants.clients import MirrorClient, mirror_clients
from tests.proofs.mutants.detectors import Mutant, by_scenario, by_sweep_of_heal, mirror, require
from tests.proofs.operations_many_files import WRITE_THREE
from tests.support.rules import blame_mirror
from volgraph.graph import ROOT_GFID, ROOT_LOC, Call, Graph, Loc, NewAttributes, State
from volgraph.testing.runtime.network import simulated
from volgraph.testing.sweeps.injection import OK, FaultInjector, failing, short
from volgraph.translators.cluster.afr.blame import reconfigure, rules
from volgraph.translators.cluster.afr.blame.heal import batch, context, entry
from volgraph.translators.cluster.afr.blame.heal.context import HealContext
from volgraph.translators.cluster.afr.blame.inspection import look
from volgraph.translators.cluster.afr.mirror import scan
from volgraph.translators.cluster.afr.mirror.changelog import Changelog, Kind, clear
from volgraph.translators.cluster.afr.mirror.membership.resync import ResyncMarkers
from volgraph.translators.storage.memory import Memory, MemoryStore, attr_ops


@contextmanager
def clears_blame_of_offline_replica() -> Iterator[None]:
    """Clear the blame of the offline replica, and the heal index, because the online replicas agree."""
    inspect = HealContext.inspect

    async def mutated(self: HealContext) -> None:
        if len(self.afr.replicas.up) == len(self.afr.children):
            await inspect(self)
            return
        for child, outcome in (await look(self.afr, self.call, self.loc)).items():
            if outcome.value is not None:
                record = Changelog.read(self.afr.replicas.keys, outcome.value.xdata)
                counters = dict(zip(self.afr.replicas.keys.pending, record.pending, strict=True))
                await self.store(clear(counters), [child])
        self.copies = {}

    with mock.patch.object(HealContext, "inspect", mutated):
        yield


async def heal_during_outage() -> None:
    async with mirror_clients(3) as (one,):
        await one.make(b"n", b"old")
        one.connections[2].go_down()
        await one.unlink(b"n")
        await one.make(b"n", b"new")
        await one.afr.heal()
        one.connections[2].come_up()
        require((await one.afr.heal()).clean, "heal-converges", "the third copy is not healed")
        require(one.alike, "differences-recorded", "an entry has two gfids and no pending counter")


@contextmanager
def one_replica_blames_new_brick() -> Iterator[None]:
    real = reconfigure.blame_everything

    async def mutated(afr: Any, locks: Any, child: int, witnesses: Collection[int], **options: bool) -> None:
        await real(afr, locks, child, {min(witnesses)}, **options)

    with mock.patch.object(reconfigure, "blame_everything", mutated):
        yield


async def new_brick_loses_its_accuser() -> None:
    stores = [MemoryStore() for _ in range(3)]
    for replaced in (False, True):
        stores[2] = MemoryStore() if replaced else stores[2]
        bricks = [Memory(f"m{number}", store=store) for number, store in enumerate(stores)]
        children = [FaultInjector(f"b{number}", [brick]) for number, brick in enumerate(bricks)]
        top = blame_mirror("mirror", children, read_subvolume="b2", self_heal_daemon=False)
        async with Graph(top, simulated(0)) as graph:
            await graph.heard_from_all(30)
            if not replaced:
                await top.setattr(Call(), ROOT_LOC, NewAttributes(mode=0o700))
                continue
            await top.accept("b2")
            await graph.heard_from_all(30)
            children[0].go_down()
            mode = (await top.stat(Call(), ROOT_LOC)).iatt.mode & 0o7777
            require(mode == 0o700, "heal-from-good-source", "a replica was read before its resync")


def source_must_blame_sink() -> AbstractContextManager[object]:
    """Report a split-brain unless a source blames a sink."""

    def direction(copies: Any, kind: Kind, majority: int | None) -> rules.Direction:
        result = rules.direction(copies, kind, majority)
        source_blames = any(copies[one].record.pending[other][kind] for one in result.sources for other in result.sinks)
        return result if source_blames or not result.sinks else attrs.evolve(result, split=True)

    return mock.patch.object(context, "direction", direction)


async def mutual_blame_with_neutral_third() -> None:
    async with mirror_clients(3) as (one,):
        fd = await one.make(b"f", b"true")
        for child in (0, 1):
            await one.mark(child, fd.gfid, {f"trusted.afr.b{1 - child}": b"\0\0\0\1" + bytes(8)})
            await one.bricks[child].writev(one.call, fd, b"lie%d" % child, 0)
        report = await one.afr.heal()
        require(report.clean, "heal-converges", f"the unblamed replica is not used as the source: {report}")
        require(
            one.alike and one.on_disk(0, b"f") == b"true", "heal-from-good-source", "a blamed replica was the source"
        )


def batch_ignores_short_writes() -> AbstractContextManager[object]:
    return mock.patch.object(batch, "wrote_all", return_value=True)


def skips_resync_marker() -> AbstractContextManager[object]:
    async def do_nothing(*args: object, **options: object) -> None:
        pass

    return mock.patch.object(ResyncMarkers, "begin", do_nothing)


async def only_resyncing_brick_remains() -> None:
    stores = [MemoryStore() for _ in range(2)]
    for replaced in (False, True):
        stores[1] = MemoryStore() if replaced else stores[1]
        children = [
            FaultInjector(f"b{number}", [Memory(f"m{number}", store=store)]) for number, store in enumerate(stores)
        ]
        top = blame_mirror("mirror", children, self_heal_daemon=False)
        async with Graph(top, simulated(0)) as graph:
            await graph.heard_from_all(30)
            if not replaced:
                await top.mkdir(
                    Call().with_xdata({"gfid-req": top.seams.new_gfid()}), Loc(parent=ROOT_GFID, name=b"d"), 0o755, 0
                )
                continue
            await top.accept("b1")
            children[0].go_down()
            require(
                top.state is not State.UP,
                "heal-from-good-source",
                "an empty disk serves alone, as if its files had been removed",
            )


def ignores_incomplete_flag() -> AbstractContextManager[object]:
    return mock.patch.object(Changelog, "lacks", return_value=False)


async def only_full_brick_remains() -> None:
    async with mirror_clients() as (one,):
        fd = await one.make(b"f", b"old")
        one.connections[1].refuses["writev"] = short(2)
        await one.write_and_flush(fd, b"whole")
        one.connections[1].refuses.clear()
        one.connections[0].go_down()
        with suppress(OSError):
            require(await one.read(fd) == b"whole", "acked-writes-kept", "a part of the file is read")


def keeps_journal_of_replaced_brick() -> AbstractContextManager[object]:
    return mock.patch.object(reconfigure, "forget", mock.AsyncMock())


async def original_brick_returns() -> None:
    good, other = MemoryStore(), MemoryStore()
    for first, accepted in ((good, False), (MemoryStore(), True), (good, True)):
        bricks = [Memory("m0", store=first), Memory("m1", store=other)]
        children = [FaultInjector(f"b{number}", [brick]) for number, brick in enumerate(bricks)]
        top = blame_mirror("mirror", children, quorum_type="none", self_heal_daemon=False)
        async with Graph(top, simulated(0)) as graph:
            await graph.heard_from_all(30)
            one = MirrorClient(top, [], bricks, Call())
            if not accepted:
                fd = await one.make(b"f", b"old")
                children[1].go_down()
                await one.write_and_flush(fd, b"new")
                continue
            await top.accept("b0")
            if first is not good:  # the heal creates the file but cannot write it
                children[0].decide = lambda moment: failing(errno.ENOSPC) if moment.fop == "writev" else OK
            await top.heal(full=True)
            if first is not good:
                continue
            held = [each.content for each in good.image().values()]
            require(b"new" in held, "no-lost-versions", "the only copy of a write was overwritten")


def keeps_journal_of_removed_directory() -> AbstractContextManager[object]:
    return mock.patch.object(entry, "forget_removed_directories", mock.AsyncMock())


async def original_brick_returns_with_removed_directory() -> None:
    old, other, album = MemoryStore(), MemoryStore(), Loc(parent=ROOT_GFID, name=b"album")
    for first in (old, MemoryStore(), old):
        bricks = [Memory("m0", store=first), Memory("m1", store=other)]
        children = [FaultInjector(f"b{number}", [brick]) for number, brick in enumerate(bricks)]
        top = blame_mirror("mirror", children, quorum_type="none", self_heal_daemon=False)
        async with Graph(top, simulated(0)) as graph:
            await graph.heard_from_all(30)
            if top.monitor.began_new:
                calls = [Call(xdata={"gfid-req": top.seams.new_gfid()}) for _ in range(2)]
                photo = Loc(parent=(await top.mkdir(calls[0], album, 0o755, 0)).iatt.gfid, name=b"photo")
                await top.mknod(calls[1], photo, 0o100644, 0, 0)
                children[0].go_down()
                await top.unlink(Call(), photo)
                await top.rmdir(Call(), album)
                continue
            await top.accept("b0")
            await top.heal(full=True)
    held = [len(store.image()) for store in (old, other)]
    require(held == [3, 3], "no-lost-versions", f"the directory came back, and its file was removed: {held}")


def ignores_failed_path_query() -> AbstractContextManager[object]:
    return mock.patch.object(scan, "DEFINITE", tuple(errno.errorcode))


async def path_query_fails_during_heal_of_archive() -> None:
    async with mirror_clients(2, quorum_type="none") as (one,):
        afr, making = one.afr, [Call(xdata={"gfid-req": one.afr.seams.new_gfid()}) for _ in range(3)]
        file = Loc(parent=(await afr.mkdir(making[0], one.at(b"d"), 0o755, 0)).iatt.gfid, name=b"f")
        await afr.mknod(making[1], file, 0o100644, 0, 0)
        await afr.rest()
        one.connections[1].go_down()
        await one.rename(b"d", b"archive")
        await afr.mkdir(making[2], one.at(b"d"), 0o755, 0)
        await afr.rest()
        one.connections[1].come_up()
        afr.outdated.abandon(0)
        one.connections[0].go_down()
        await afr.unlink(one.call, file)
        await afr.rest()
        one.connections[0].come_up()
        with mock.patch.object(attr_ops, "_path_of", side_effect=OSError(errno.EMFILE, "too many open files")):
            await afr.heal()
        require((await afr.heal()).clean, "heal-converges", "the second heal leaves work")
        require("/archive/f" in one.bricks[0].store.image(), "no-lost-versions", "the archive has lost its file")


HEALS = (
    Mutant(
        "F15",
        "an entry heal clears the blame of an offline replica",
        clears_blame_of_offline_replica,
        by_scenario(heal_during_outage),
    ),
    Mutant(
        "F17",
        "only one replica records that a new brick needs a resync",
        one_replica_blames_new_brick,
        by_scenario(new_brick_loses_its_accuser),
    ),
    Mutant(
        "F19",
        "a file is never healed if two replicas blame each other and the third blames neither",
        source_must_blame_sink,
        by_scenario(mutual_blame_with_neutral_third),
    ),
    Mutant(
        "L40",
        "a batched heal treats a partially written file as complete",
        batch_ignores_short_writes,
        by_sweep_of_heal(mirror, WRITE_THREE, 2),
    ),
    Mutant(
        "L54",
        "a partial file on a full brick is read once the other replica is offline",
        ignores_incomplete_flag,
        by_scenario(only_full_brick_remains),
    ),
    Mutant(
        "L30",
        "a resyncing replica serves the volume on its own",
        skips_resync_marker,
        by_scenario(only_resyncing_brick_remains),
    ),
    Mutant(
        "L59",
        "the journal for a replacement brick is applied to the returning original",
        keeps_journal_of_replaced_brick,
        by_scenario(original_brick_returns),
    ),
    Mutant(
        "L86",
        "an old disk brings a removed directory back, and its files are removed again",
        keeps_journal_of_removed_directory,
        by_scenario(original_brick_returns_with_removed_directory),
    ),
    Mutant(
        "L87",
        "a path query fails, and removals meant for a directory's old name are applied to its archive",
        ignores_failed_path_query,
        by_scenario(path_query_fails_during_heal_of_archive),
    ),
)
