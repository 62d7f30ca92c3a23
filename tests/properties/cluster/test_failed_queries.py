"""A query that fails may make a read, a report or a command fail. It never improves an answer or opens a guard.

Each case builds a state with a known bad answer. It then fails each read-only fop in turn, once and persistently.
`status` and the guards are commands that open the volume, so their sweeps include its start. Reads do not: a replica
that fails then is offline, and the other one of two may serve stale data, with a warning.
"""

import errno
import itertools
import logging
from argparse import Namespace
from contextlib import suppress

import anyio
import pytest

import volgraph
from tests.support.cases import nightly, soak
from tests.support.cluster.failed_queries import (
    Bricks,
    Ejectable,
    follower,
    mirror_of_three,
    mirror_of_two,
    mirror_over_pool,
    mirror_over_served_pool,
    nested_mirror,
    pool,
    strict_mirror,
    sweep,
)
from tests.support.rules import blame_mirror
from volgraph.cli import heal_wait
from volgraph.graph import ROOT_GFID, Call, Loc
from volgraph.graph.admin import members_of
from volgraph.graph.status import Code, SpecWords
from volgraph.testing import OK, FaultInjector, failing, simulated
from volgraph.testing.in_place import write_in_place
from volgraph.translators import Posix
from volgraph.translators.storage.memory import MemoryStore

pytestmark = [pytest.mark.anyio, pytest.mark.virtual_time]

MIRRORS = [mirror_of_two, mirror_of_three, strict_mirror, nested_mirror]
OVER_POOLS = [mirror_over_pool, mirror_over_served_pool]
LARGE = [mirror_of_three, nested_mirror, mirror_over_served_pool]
NEWEST = b"newest"


@pytest.fixture(autouse=True)
def without_warnings(caplog):
    """Thousands of starts would each log the same warnings."""
    caplog.set_level(logging.CRITICAL, "volgraph")


def name_of(value):
    return getattr(value, "__name__", value)


def cases(*groups, in_nightly=(), in_soak=()):
    """Parametrize a test by groups of a state and the stacks to which it applies."""
    tiers = dict.fromkeys(in_nightly, nightly) | dict.fromkeys(in_soak, soak)
    pairs = [tiers.get(stack, pytest.param)(state, stack) for state, *stacks in groups for stack in stacks]
    return pytest.mark.parametrize(("state", "stack"), pairs, ids=name_of)


async def prepared(state, stack):
    bricks = Bricks(stack)
    async with bricks.without() as vol:
        await write_in_place(vol, "/f", b"old")
        await vol.heal()
    await state(bricks)
    return bricks


def on_volume(question, opening=False):
    """Return the `ask` of a sweep that puts a question to the volume. With `opening`, the start has the fault too."""

    async def ask(bricks, fault):
        bricks.fails = fault if opening else None
        async with bricks.opened() as vol:
            bricks.fails = fault
            fault.next_phase()
            try:
                return await question(vol)
            finally:
                bricks.fails = None

    return ask


def assert_only(allowed, answers):
    """Assert that every fault has led to an error or to the allowed answer."""
    assert answers
    wrong = [f"{fault}: {answer!r}" for fault, answer in answers.items() if answer not in (None, allowed)]
    if wrong:
        pytest.fail("; ".join(wrong))


# --- states -----------------------------------------------------------------------------------------------------------


async def stale(bricks):
    """Every replica but `b`, or the pool, has missed a change."""
    async with bricks.without("a") as vol:
        await write_in_place(vol, "/f", NEWEST)
    if "c" in bricks.links:
        async with bricks.without("c") as vol:
            await write_in_place(vol, "/g", b"new")


async def missed_entry(bricks):
    async with bricks.without("a") as vol:
        await write_in_place(vol, "/g", b"new")


async def newest_offline(bricks):
    """The only current copy is on an offline disk of the pool."""
    async with bricks.without("a") as vol:
        await write_in_place(vol, "/f", NEWEST)
    bricks.offline = [bricks.holder_of("/f")]


async def current(bricks):
    async with bricks.without() as vol:
        await write_in_place(vol, "/f", NEWEST)
        await write_in_place(vol, "/g", b"new")


async def lost_file(bricks):
    """The disk that has the file was replaced by an empty one."""
    name, stack = bricks.holder_of("/f"), bricks.stack
    await blank_disk(bricks)
    bricks.stack = pool  # a client cannot accept a disk behind a server
    async with bricks.without() as vol:
        await vol.admin.accept(name)
    bricks.stack = stack


async def blank_disk(bricks):
    del bricks.stores[bricks.holder_of("/f")]


async def third_offline(bricks):
    bricks.offline = ["c"]


async def unsent(bricks):
    """A file has been waiting for longer than the follower's max-lag."""
    async with bricks.without() as vol:
        await write_in_place(vol, "/g", b"unsent")
    await anyio.sleep(60)


async def half_healed(bricks):
    """A heal has created a file on `a` and could not fill it. The other replicas are offline."""
    await missed_entry(bricks)
    async with bricks.without() as vol:
        bricks.links["a"].watch(lambda moment: failing(errno.EIO) if moment.fop == "writev" else OK)
        await vol.heal()
    bricks.offline = [name for name in bricks.links if name != "a"]


# --- reads ------------------------------------------------------------------------------------------------------------


async def read(vol):
    return await vol.read_bytes("/f")


async def size(vol):
    return (await vol.stat("/f")).st_size


async def listing(vol):
    return sorted(await vol.listdir("/"))


@pytest.mark.parametrize(("question", "truth"), [(read, NEWEST), (size, len(NEWEST))], ids=["read", "stat"])
@cases((stale, *MIRRORS, *OVER_POOLS), (current, pool, follower))
async def test_file_is_current_or_unreadable(state, stack, question, truth):
    expected, answers = await sweep(await prepared(state, stack), on_volume(question))
    assert expected == truth
    assert_only(truth, answers)


@pytest.mark.parametrize(("question", "truth"), [(read, NEWEST), (size, len(NEWEST))], ids=["read", "stat"])
@cases((newest_offline, *OVER_POOLS, pool))
async def test_stale_copy_is_not_served_while_the_newest_is_offline(state, stack, question, truth):
    expected, answers = await sweep(await prepared(state, stack), on_volume(question))
    assert expected in (None, len(NEWEST))  # a pool has the size in its namespace
    assert_only(truth, answers)


@cases((missed_entry, *MIRRORS, *OVER_POOLS), (current, pool, follower))
async def test_listing_is_complete_or_fails(state, stack):
    expected, answers = await sweep(await prepared(state, stack), on_volume(listing))
    assert expected == ["f", "g"]
    assert_only(expected, answers)


# --- reports ----------------------------------------------------------------------------------------------------------


@cases(
    (stale, *MIRRORS, *OVER_POOLS),
    (lost_file, pool, mirror_over_pool),
    (blank_disk, pool),
    (unsent, follower),
    in_nightly=LARGE,
)
async def test_volume_is_not_reported_healthy(state, stack):
    async def looks_good(vol):
        health = await vol.health()
        all_good = state is stale and health.replicas.good == health.replicas.total
        return health.verdict == "healthy" or all_good or (state is unsent and health.tree.lag.in_sync)

    expected, answers = await sweep(await prepared(state, stack), on_volume(looks_good, opening=True))
    assert expected is False
    assert_only(False, answers)


@pytest.mark.parametrize(
    ("stack", "path"),
    [
        *(nightly(stack, "/") if stack in LARGE else (stack, "/") for stack in MIRRORS + OVER_POOLS),
        (mirror_of_two, "/g"),
    ],
    ids=name_of,
)
async def test_pending_heal_is_not_reported_clean(stack, path):
    async def is_clean(vol):
        try:
            return (await vol.pending(path)).clean
        except FileNotFoundError:
            return "absent"

    state = stale if path == "/" else missed_entry
    expected, answers = await sweep(await prepared(state, stack), on_volume(is_clean))
    assert expected is False
    assert_only(False, answers)


@cases((lost_file, pool))
async def test_check_does_not_overlook_lost_file(state, stack):
    async def is_clean(vol):
        found = await vol.admin.check()
        return not any(each.needs_attention for each in found) and not vol.status().has(Code.LOST_FILES)

    expected, answers = await sweep(await prepared(state, stack), on_volume(is_clean))
    assert expected is False
    assert_only(False, answers)


# --- guards -----------------------------------------------------------------------------------------------------------


async def passes(command, refusal):
    try:
        await command
    except OSError as error:
        if error.errno != refusal:
            raise
        return False
    return True


@pytest.mark.parametrize(
    ("state", "stack", "name"),
    [
        (stale, mirror_of_two, "b"),
        (stale, mirror_of_three, "b"),
        (third_offline, strict_mirror, "b"),  # any two strict replicas have every change
        (stale, nested_mirror, "b"),
        (stale, nested_mirror, "inner"),
        (stale, mirror_over_pool, "pool"),
    ],
    ids=name_of,
)
async def test_needed_replica_is_not_ejected(state, stack, name):
    async def is_ejected(vol):
        parent = vol.graph.node(name).parents[0]
        is_in_use = members_of(parent)[name].active  # a disk that has failed at the start may always go
        return is_in_use and await passes(vol.admin.eject(name), errno.EBUSY)

    async def ask(bricks, fault):
        bricks.brick_type = Ejectable
        return await on_volume(is_ejected, opening=True)(bricks, fault)

    expected, answers = await sweep(await prepared(state, stack), ask)
    assert expected is False
    assert_only(False, answers)


@pytest.mark.parametrize("stack", [mirror_of_three, strict_mirror], ids=name_of)
async def test_failing_stale_replica_is_ejected_beside_a_current_majority(stack):
    bricks = await prepared(missed_entry, stack)
    bricks.brick_type = Ejectable
    async with bricks.opened() as vol:
        gfid = (await vol.graph.top.lookup(Call(), Loc(parent=ROOT_GFID, name=b"g"))).iatt.gfid
        bricks.fails = lambda query: query == ("a", "lookup", gfid)
        assert (await vol.health()).verdict == "degraded"
        assert await passes(vol.admin.eject("a"), errno.EBUSY)


@cases((half_healed, mirror_of_two, mirror_of_three, nested_mirror, *OVER_POOLS))
async def test_only_complete_replica_is_not_forgotten(state, stack):
    async def is_forgotten(vol):
        return (await vol.admin.forget(vol.graph.top.children[1].name, anyway=False)).is_whole

    expected, answers = await sweep(await prepared(state, stack), on_volume(is_forgotten, opening=True))
    assert expected is False
    assert_only(False, answers)


@pytest.mark.parametrize("stack", [mirror_of_two, nested_mirror, *OVER_POOLS], ids=name_of)
async def test_blank_disk_is_not_filled_from_stale_replicas(stack):
    async def ask(bricks, fault):
        bricks.auto_heal = True  # only a client that heals remembers who has missed its changes
        async with bricks.opened() as vol:
            newest, others = bricks.links["a"], [link for name, link in bricks.links.items() if name != "a"]
            for link in others:
                link.go_down()
            await anyio.sleep(1)
            await write_in_place(vol, "/f", NEWEST)
            newest.go_down()
            newest.child.store, bricks.fails = MemoryStore(), fault
            for link in (newest, *others):
                link.come_up()
            await anyio.sleep(10)
            fault.next_phase()
            try:
                return await passes(vol.admin.accept("a", anyway=False), errno.ENODATA)
            finally:
                bricks.fails = None

    expected, answers = await sweep(await prepared(current, stack), ask)
    assert expected is False
    assert_only(False, answers)


@pytest.mark.parametrize(
    ("stack", "blank", "offline", "refusal"),
    [(mirror_of_three, "a", "c", errno.ENOTCONN), (strict_mirror, "ac", "", errno.ENODATA)],
    ids=["blame", "strict"],
)
async def test_blank_disk_is_not_filled_from_a_minority(stack, blank, offline, refusal):
    async def is_accepted(vol):
        return await passes(vol.admin.accept("a", anyway=False), refusal)

    bricks = await prepared(current, stack)
    bricks.offline = list(offline)
    for name in blank:
        del bricks.stores[name]
    expected, answers = await sweep(bricks, on_volume(is_accepted, opening=True))
    assert expected is False
    assert_only(False, answers)


async def test_replicas_of_one_mirror_are_not_accepted_as_disks_of_a_pool():
    async def is_accepted(vol):
        with suppress(OSError):
            await vol.admin.check(adopt=True)
        return await passes(vol.admin.accept("d2", anyway=False), errno.EINVAL)

    replicas, bricks = (await prepared(stale, mirror_of_two)).stores, Bricks(pool)
    bricks.stores.update(d1=replicas["a"], d2=replicas["b"])
    expected, answers = await sweep(bricks, on_volume(is_accepted))
    assert expected is False
    assert_only(False, answers)


# --- heal --until-healthy ---------------------------------------------------------------------------------------------


async def sweep_until_healthy(bricks, monkeypatch, only=None):
    """Sweep the command. If it succeeds, its answer is the verdict that a check without faults then gives."""

    async def ask(bricks, fault):
        async def linked(args, spec):
            return bricks.graph()

        monkeypatch.setattr(heal_wait, "linked", linked)
        args = Namespace(until_healthy=4.0, wait=1.0, rate=None)
        async with bricks.serving():
            bricks.fails = fault
            status = await heal_wait.HealthWait(args, "spec")._within_timeout()  # without its watchdog thread
        bricks.fails = None
        if status:
            return "fails"
        async with bricks.opened() as vol:
            return (await vol.health()).verdict

    monkeypatch.setattr(heal_wait, "words_of", lambda args, spec: SpecWords(spec))
    expected, answers = await sweep(bricks, ask, only)
    assert expected == ("fails" if bricks.stack is pool else "healthy")  # no heal brings a pool's lost file back
    assert_only("healthy", {fault: None if answer == "fails" else answer for fault, answer in answers.items()})


@cases(
    (stale, mirror_of_two, strict_mirror),
    (lost_file, pool),
    (unsent, follower),
    in_nightly=[mirror_of_two, pool],
    in_soak=[strict_mirror],
)
async def test_until_healthy_succeeds_only_on_healthy_volume(state, stack, monkeypatch):
    await sweep_until_healthy(await prepared(state, stack), monkeypatch)


@pytest.mark.nightly
@pytest.mark.parametrize("brick", ["a", soak("b"), soak("c")])
async def test_until_healthy_succeeds_only_on_healthy_nested_mirror(brick, monkeypatch):
    await sweep_until_healthy(await prepared(stale, nested_mirror), monkeypatch, brick)


@pytest.mark.soak
@cases((stale, mirror_of_three, *OVER_POOLS))
async def test_until_healthy_succeeds_only_on_healthy_larger_mirror(state, stack, monkeypatch):
    await sweep_until_healthy(await prepared(state, stack), monkeypatch)


# --- on disks ---------------------------------------------------------------------------------------------------------


class BadInodes(volgraph.Translator):
    """A disk on which every lookup of a file fails, as with a bad sector in the inode table."""

    async def lookup(self, call, loc):
        reply = await self.child.lookup(call, loc)
        if not reply.iatt.is_dir:
            raise OSError(errno.EIO, "bad sector")
        return reply


async def test_mirror_is_not_reported_in_sync_while_the_only_current_copy_gives_eio(tmp_path):
    def opened(is_a_online=True, is_b_bad=False):
        a, b = (Posix(f"disk-{name}", directory=tmp_path / name) for name in "ab")
        children = (
            FaultInjector("a", [a], reachable=is_a_online),
            BadInodes("b", [b]) if is_b_bad else FaultInjector("b", [b]),
        )
        return volgraph.open(blame_mirror("mirror", children, self_heal_daemon=False), seams=simulated(next(seeds)))

    seeds = itertools.count()
    for name in "ab":
        (tmp_path / name).mkdir()
    async with opened() as vol:
        await write_in_place(vol, "/f", b"old")
    async with opened(is_a_online=False) as vol:
        await write_in_place(vol, "/f", NEWEST)
    async with opened(is_b_bad=True) as vol:
        assert (await vol.health()).verdict == "degraded"
        assert not (await vol.pending()).clean
    assert (tmp_path / "a/f").read_bytes() == b"old"
