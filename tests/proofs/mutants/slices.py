"""Planted bugs in heals beside writers (rules 36 to 38), and in the votes of current copies (41 to 43).

The models of slices and ties refute the same wrong versions. Here they are planted in the real code.
"""

import errno
import os
from contextlib import asynccontextmanager, contextmanager, suppress
from functools import partial
from unittest import mock

import anyio
import attrs

from tests.proofs.mutants.detectors import Mutant, by_scenario, require
from tests.proofs.mutants.strict import returning, wrapping
from tests.support.cluster.strict_healing import strict_volume
from tests.support.simulation.silence import Cluster, servers
from tests.support.simulation.slices import small_slices
from volgraph.graph import Call, Fd
from volgraph.testing.in_place import write_in_place
from volgraph.translators.cluster.afr.mirror.superblock import UNDECIDED_MAX
from volgraph.translators.cluster.afr.strict import block_slices, conflict_record, conflicts, rules
from volgraph.translators.cluster.afr.strict.block_slices import BlockSlices, Slice
from volgraph.translators.cluster.afr.strict.conflict_record import Recorded
from volgraph.translators.cluster.afr.strict.copying import Copier
from volgraph.translators.storage.memory import PAGE
from volgraph.translators.storage.memory.node import MemoryNode
from volgraph.translators.storage.strict.watch_table import WatchTable
from volgraph.translators.storage.strict.watches import Ranges, changes_in, with_changes
from volgraph.volume import Volume

BLOCKS = 8


# --- a file whose heal copies one block in each slice -----------------------------------------------------------------


@attrs.define
class StaleFile:
    """The last replica has missed a write to each block of /f."""

    cluster: Cluster
    writer: Volume
    healer: Volume
    expected: bytearray = attrs.Factory(bytearray)

    async def reach(self, host, names):
        """Connect a client to exactly these servers."""
        network = self.cluster.network
        for name in self.cluster.bricks.keys() - set(names):
            network.cut(host, name)
        network.partition_matrix({host: names}, [*self.cluster.bricks])
        await anyio.sleep(6)

    async def write(self, block, data):
        async with self.writer.open("/f", "r+b") as file:
            await file.pwrite(data * PAGE, block * PAGE)
            await file.fsync()
        self.expected[block * PAGE : (block + len(data)) * PAGE] = data * PAGE

    async def heal(self, event):
        """Run `event` in the second pause, when two blocks are copied and only the first is synced."""
        pause, pauses = BlockSlices.between_slices, []

        async def pause_with_event(heal, stack):
            if heal.afr is self.cluster.mirrors["healer"]:
                pauses.append(heal)
                if len(pauses) == 2:
                    await event(heal)
            await pause(heal, stack)

        with mock.patch.object(BlockSlices, "between_slices", pause_with_event):
            report = await self.healer.heal("/f")
        assert not report.failed, report.failed
        assert len(pauses) >= 2, "the heal was not sliced"
        *_, sink = self.cluster.bricks.values()
        found = sink.image()["/f"].content
        require(found == self.expected, "heal-converges", f"{sink.name} has the blocks {bytes(found[::PAGE])}")


@asynccontextmanager
async def stale_file(names="abc", missed=b"2" * BLOCKS):
    with small_slices(1):
        async with servers(names, journal=True) as cluster:
            file = StaleFile(cluster, *await cluster.clients(["writer", "healer"], self_heal_daemon=False))
            await write_in_place(file.writer, "/f", b"")
            await file.writer.fsync("/")
            await file.write(0, b"1" * BLOCKS)
            await file.reach("writer", names[:-1])
            for block in range(len(missed)):
                await file.write(block, missed[block : block + 1])
            yield file


async def write_behind_the_cursor():
    async with stale_file() as file:
        await file.heal(lambda _: file.write(0, b"3"))


async def another_client_completes_the_sink():
    async def write_and_heal(_):
        await file.write(1, b"3")
        await file.reach("writer", "abc")
        with mock.patch.object(BlockSlices, "step", return_value=None):  # as for a child without `watches`
            await file.writer.heal("/f")

    async with stale_file() as file:
        await file.heal(write_and_heal)


async def sink_loses_power():
    async def lose_power(_):
        file.cluster.disconnect("c")
        file.cluster.bricks["c"].crash("synced")
        file.cluster.bricks["c"].restart()
        file.cluster.network.accept_again("c")
        await anyio.sleep(6)

    async with stale_file() as file:
        await file.heal(lose_power)


async def file_shrinks_and_grows():
    async def resize(_):
        for size in 0, BLOCKS * PAGE:
            await file.writer.truncate("/f", size)
        file.expected[:] = bytes(BLOCKS * PAGE)

    async with stale_file() as file:
        await file.heal(resize)


async def recovery_overwrites_the_sources():
    """A write reaches only d, which the healer does not see. It then prevails in a recovery."""

    refusing = set("abc")

    def refuse_once(real, node, *args):
        if node.name in refusing:
            refusing.remove(node.name)
            raise OSError(errno.EIO, "planted")
        return real(node, *args)

    async def choose_d(copier, candidates):
        copier.source = max(candidates)

    async def interrupt_write(_):
        await file.writer.heal("/f")  # the healer has begun a term without d
        with wrapping(MemoryNode, "_grow", refuse_once)(), mock.patch.object(Copier, "choose_among_dirty", choose_d):
            with suppress(OSError):
                await file.write(0, b"3")
            await file.writer.heal("/f")
        file.expected[:PAGE] = b"3" * PAGE

    async with stale_file("abcde") as file:
        await file.reach("healer", "abce")
        await file.heal(interrupt_write)


async def first_source_misses_a_write():
    async def write_without_a(_):
        await file.reach("writer", "bcd")
        await file.write(BLOCKS - 1, b"3")

    async with stale_file("abcde") as file:
        await file.heal(write_without_a)


async def write_follows_a_comparison():
    async def scan_and_write(heal):
        await heal.scan()
        await file.write(BLOCKS - 1, b"3")

    async with stale_file(missed=b"222") as file:
        await file.heal(scan_and_write)


def ignoring_changes(is_ignored):
    """Let the heal see no change on the replicas for which `is_ignored(hold, replica)` holds."""

    async def poll(real, heal, hold):
        return {each: Ranges() if is_ignored(hold, each) else found for each, found in (await real(heal, hold)).items()}

    return wrapping(BlockSlices, "poll", poll)


@contextmanager
def write_after_the_pause():
    write, pause, late = Copier.write_block, BlockSlices.between_slices, []

    async def postpone(copier, sink, data, offset, may_refuse):
        if offset == PAGE and not (late or data.startswith(b"3")):
            late.append(partial(copier._hold.node(sink).writev, copier._call, copier._fd, data, offset))
        else:
            await write(copier, sink, data, offset, may_refuse)

    async def pause_and_write(heal, stack):
        await pause(heal, stack)
        while late:
            await late.pop()()

    with (
        mock.patch.object(Copier, "write_block", postpone),
        mock.patch.object(BlockSlices, "between_slices", pause_and_write),
    ):
        yield


def poll_with_empty_new_watch(real, table, call, reply):
    reply = real(table, call, reply)
    changes = changes_in(reply.xdata)
    return with_changes(reply, Ranges()) if changes is not None and changes.is_everything else reply


def unwatched(method, applies=lambda call: True):
    """Let a method of a memory brick record no range, and leave the watch valid."""

    def change(real, node, call, inode, *args):
        files = node.store.watches.files
        hidden = files.pop(inode.gfid, None) if applies(call) else None
        real(node, call, inode, *args)
        if hidden is not None:
            files[inode.gfid], hidden.size, hidden.mtime_ns = hidden, inode.st.st_size, inode.st.st_mtime_ns

    return wrapping(MemoryNode, method, change)


@contextmanager
def apply_comparisons_after_the_poll():
    scan, catch_up, equal = BlockSlices.scan, Slice._catch_up, []

    async def scan_for_later(heal):
        with mock.patch.object(block_slices.BlockList, "remove", lambda work, *block: note(work, block)):
            await scan(heal)

    def note(work, block):
        work.unscanned.remove(*block)
        equal.append(block)

    async def catch_up_and_apply(piece, watched):
        await catch_up(piece, watched)
        while equal:
            piece._heal.work.remove(*equal.pop())

    with (
        mock.patch.object(BlockSlices, "scan", scan_for_later),
        mock.patch.object(Slice, "_catch_up", catch_up_and_apply),
    ):
        yield


# --- ties -------------------------------------------------------------------------------------------------------------


def tie(damaged, stale, has_full_record=False):
    """The current copy on a has the block `damaged`, and b has the good one. The sink has `stale`."""

    async def scenario():
        async with strict_volume() as s:
            await write_in_place(s.vol, "/f", stale)
            await s.cut("c")
            await write_in_place(s.vol, "/f", b"good")
            await s.cut("")
            await s.bricks["a"].writev(Call(pid=-1), Fd(s.bricks["a"].image()["/f"].gfid, os.O_RDWR), damaged, 0)
            with mock.patch.object(conflict_record, "UNDECIDED_MAX", 1 if has_full_record else UNDECIDED_MAX):
                await s.vol.heal()
                await s.vol.heal(verify=True)
            require(s.tree("b")["/f"] == b"good", "heal-from-good-source", "a copied block has outvoted the good one")
            await s.cut("b")
            await s.vol.chmod("/f", 0o600)
            await s.cut("")
            await s.vol.heal()
            require(b"good" in s.tree("b").values(), "no-lost-versions", "the good block was not saved")

    return by_scenario(scenario)


async def outvote_a_copy():
    async with strict_volume() as s:
        await write_in_place(s.vol, "/f", b"good")
        await s.afr.rest()
        await s.bricks["a"].writev(Call(pid=-1), Fd(s.bricks["a"].image()["/f"].gfid, os.O_RDWR), b"rot!", 0)
        await s.vol.scrub()
        require(s.set_aside("a") == [b"rot!"], "no-lost-versions", "the outvoted copy was not set aside")


ROT, LOST_WRITE = tie(b"rot!", b"old!"), tie(b"old!", b"old!")


def only_first_source_votes(_, blocks, current):
    return frozenset([frozenset(current)])


def sink_votes(real, blocks, current):
    versions = real(blocks, blocks.keys())
    return frozenset([frozenset(current)]) if rules.winners(versions) else real(blocks, current)


SLICES = (
    Mutant(
        "S73",
        "a heal relies on writers to write to the sink",
        ignoring_changes(lambda hold, replica: replica in hold.current),
        by_scenario(write_behind_the_cursor),
    ),
    Mutant(
        "S74",
        "a sink is written without the lock",
        write_after_the_pause,
        by_scenario(another_client_completes_the_sink),
    ),
    Mutant(
        "S75",
        "a watch that a restart has ended reports no change",
        wrapping(WatchTable, "poll", poll_with_empty_new_watch),
        by_scenario(sink_loses_power),
    ),
    Mutant(
        "S76",
        "the sink is not watched",
        ignoring_changes(lambda hold, replica: replica not in hold.current),
        by_scenario(sink_loses_power),
    ),
    Mutant("S77", "a truncate is not watched", unwatched("_resize"), by_scenario(file_shrinks_and_grows)),
    Mutant(
        "S78",
        "the writes of a recovery are not watched",
        unwatched("_written", lambda call: call.pid < 0),
        by_scenario(recovery_overwrites_the_sources),
    ),
    Mutant(
        "S79",
        "a heal keeps its first source, which is no longer current",
        wrapping(Copier, "read_block", lambda real, copier, source, offset: real(copier, 0, offset)),
        by_scenario(first_source_misses_a_write),
    ),
    Mutant(
        "S80",
        "a comparison spans a poll",
        apply_comparisons_after_the_poll,
        by_scenario(write_follows_a_comparison),
    ),
    Mutant("S81", "a heal trusts one source", wrapping(rules, "versions_of", only_first_source_votes), ROT),
    Mutant("S82", "the sink breaks a tie", wrapping(rules, "versions_of", sink_votes), LOST_WRITE),
    Mutant("S83", "a tie is recorded, but not saved", returning(conflicts, "_save"), ROT),
    Mutant("S84", "a scrub counts the votes of a recorded tie", returning(conflicts, "may_count_votes", True), ROT),
    Mutant(
        "S85",
        "a scrub counts votes while the record of conflicts is full",
        partial(mock.patch.object, Recorded, "markers", frozenset()),
        tie(b"rot!", b"old!", has_full_record=True),
    ),
    Mutant(
        "S160",
        "an outvoted copy is overwritten without being set aside",
        returning(conflicts, "set_aside_outvoted", "set aside"),
        by_scenario(outvote_a_copy),
    ),
)
