"""Adding and removing replicas while clients run."""

import errno
from contextlib import suppress
from itertools import count
from unittest import mock

import anyio
import pytest

from tests.support.cases import nightly_except
from tests.support.cluster import strict_resizing as scenarios
from tests.support.cluster.strict_resizing import overwrite, resizable, spec_text
from volgraph.graph import fail
from volgraph.graph.status import Code
from volgraph.graph.status.diagnosis import diagnose
from volgraph.translators.cluster.afr.mirror import superblock
from volgraph.translators.cluster.afr.mirror.membership import monitor
from volgraph.translators.cluster.afr.strict import reconfigure
from volgraph.translators.cluster.afr.strict.copying import Copier

pytestmark = [pytest.mark.anyio, pytest.mark.virtual_time]


def refused(code, text):
    return pytest.raises(OSError, match=text, check=lambda error: error.errno == code)


def messages(volume, code):
    return [each.message for each in diagnose(volume.graph.top) if each.code == code]


def members_on(mirror, name):
    root = superblock.decode("mirror", mirror.cluster.bricks[name].store.root.xattrs)
    return "".join(key.removeprefix("trusted.afr.") for key in root.members)


async def assert_healthy(mirror, names, content=b"old"):
    async with mirror.opening(names) as volume:
        await anyio.sleep(1)
        assert (await volume.health()).verdict == "healthy"
        report = await volume.heal(verify=True)
        assert (report.clean, report.healed) == (True, [])
    for name in names:
        brick = mirror.cluster.bricks[name]
        assert (members_on(mirror, name), brick.image()["/f"].content, brick.store.marks()) == (names, content, {})


async def test_mirror_grows_to_five_and_shrinks_to_three_beside_a_writer():
    async def append():
        for number in count():
            with anyio.CancelScope(shield=True):
                await file.write(b"%d," % number)
                written.append(b"%d," % number)
            await anyio.sleep(1)

    async with resizable("abc", "de") as mirror:
        volume, written = await mirror.reloadable("abc"), [b"old"]
        async with volume.open("/f", "ab") as file, anyio.create_task_group() as tasks:
            tasks.start_soon(append)
            await volume.reconfigure(spec_text("abcde"))
            for name in "de":
                await mirror.add("abcde", name)
            for name in "ab":
                await mirror.stop(name)
                await mirror.forget("abcde", name)
            await volume.reconfigure(spec_text("cde"))
            await anyio.sleep(3)
            tasks.cancel_scope.cancel()
        await anyio.sleep(15)
        await assert_healthy(mirror, "cde", b"".join(written))


# --- specs ------------------------------------------------------------------------------------------------------------


async def test_other_replicas_of_a_spec_count_as_offline_and_miss_nothing():
    async with resizable("abc", "d") as mirror:
        volume = await mirror.client("abcd")
        await overwrite(volume, b"new")
        await volume.write_bytes("/g", b"")
        assert (await volume.heal()).clean
        assert not mirror.cluster.bricks["a"].store.marks()
        assert messages(volume, Code.RESIZING) == ["mirror tolerates no further outage while replica d is not a member"]
        await mirror.stop("a")
        with refused(errno.ENOTCONN, "quorum"):
            await volume.read_bytes("/f")


async def test_new_replica_replaces_any_other_in_a_majority():
    async with resizable("abc", "d") as mirror:
        await mirror.add("abcd", "d")
        assert await mirror.read("abcd", without="a") == b"old"
        with refused(errno.ENOTCONN, "lists d, which the spec omits"):
            await mirror.client("abc")


@pytest.mark.parametrize(
    ("members", "offline", "spec", "code", "text"),
    [
        ("abc", "a", "abcd", errno.ENOTCONN, "only b and c are online and filled"),
        ("abc", "", "abcdef", errno.ENOTCONN, "no majority of the 6 replicas"),
        ("abcd", "d", "abc", errno.EINVAL, "omits the member d"),
    ],
)
async def test_reload_refuses_a_spec_that_cannot_serve_without_holding_calls(members, offline, spec, code, text):
    async with resizable(members) as mirror:
        volume = await mirror.reloadable(members)
        await mirror.stop(*offline)
        running = volume.graph.top
        with refused(code, text):
            await volume.reconfigure(spec_text(spec))
        assert volume.graph.top is running
        assert await volume.read_bytes("/f") == b"old"


# --- adding -----------------------------------------------------------------------------------------------------------


async def test_accept_refuses_while_a_client_has_the_old_spec():
    async with resizable("abc", "d") as mirror:
        old = await mirror.client("abc")
        with refused(errno.EBUSY, "may not know replica d"):
            await mirror.add("abcd", "d")
        assert (members_on(mirror, "a"), await old.read_bytes("/f")) == ("abc", b"old")


async def test_next_replica_waits_until_the_last_is_filled():
    async with resizable("abc", "de") as mirror:
        operator = await mirror.client("abcde")
        await operator.admin.accept("d")
        assert (
            messages(operator, Code.RESIZING)[0] == "mirror tolerates no further outage while replica d is being filled"
        )
        with mock.patch.object(type(operator.graph.top), "heal"), refused(errno.EBUSY, "until d is filled"):
            await operator.admin.accept("e")
        await operator.heal(accept="e")
        await assert_healthy(mirror, "abcde")


async def test_accept_needs_all_members():
    async with resizable("abcde", "f") as mirror:
        await mirror.stop("e")
        with refused(errno.ENOTCONN, "without e"):
            await mirror.add("abcdef", "f")


async def test_two_operators_add_one_replica_each():
    async def add(name):
        while name not in members_on(mirror, "a"):
            with suppress(OSError):
                await mirror.add("abcde", name)

    async with resizable("abc", "de") as mirror:
        async with anyio.create_task_group() as tasks:
            for name in "de":
                tasks.start_soon(add, name)
        await assert_healthy(mirror, members_on(mirror, "a"))
        assert sorted(members_on(mirror, "a")) == [*"abcde"]


# --- removing ---------------------------------------------------------------------------------------------------------


async def test_forget_refuses_an_online_replica_and_changes_nothing():
    async with resizable("abcd") as mirror:
        with refused(errno.EBUSY, "online and in use"):
            await mirror.forget("abcd", "d")
        assert members_on(mirror, "a") == "abcd"


async def test_forget_reduces_three_replicas_to_a_pair():
    async with resizable("abd") as mirror:
        await mirror.stop("d")
        await mirror.forget("abd", "d")
        assert members_on(mirror, "a") == "ab"
        await assert_healthy(mirror, "ab")


async def test_forget_refuses_while_another_client_reaches_the_replica():
    async with resizable("abcd") as mirror:
        await mirror.client("abcd")
        mirror.cluster.network.partition("operator", "d")
        with refused(errno.EBUSY, "may still use replica d"):
            await mirror.forget("abcd", "d")


async def test_forget_refuses_while_another_replica_cannot_be_healed():
    async with resizable("abcd") as mirror:
        async with mirror.opening("abcd") as volume:
            await mirror.stop("c")
            await overwrite(volume, b"new" * 10_000)
        await mirror.start("c")
        await mirror.stop("d")
        with mock.patch.object(Copier, "overwrite", side_effect=fail(errno.ENOSPC)), refused(errno.EBUSY, "up to date"):
            await mirror.forget("abcd", "d")
        await mirror.start("d")
        assert await mirror.read("abcd", without="c") == b"new" * 10_000


async def test_removed_replica_is_rejected_until_it_is_accepted_again():
    async with resizable("abcd") as mirror:
        volume = await mirror.client("abcd", read_subvolume="a")
        await mirror.stop("a")
        await mirror.forget("abcd", "a")
        async with mirror.opening("bcd") as smaller:
            await overwrite(smaller, b"new")
        await mirror.start("a")
        assert messages(volume, "removed")
        assert await volume.read_bytes("/f") == b"new"
        await mirror.add("abcd", "a")
        await anyio.sleep(5)
        await assert_healthy(mirror, "bcda", b"new")


async def test_removal_is_unfinished_until_an_offline_member_is_back():
    async with resizable("abcde") as mirror:
        await mirror.stop("d", "e")
        with refused(errno.ENOTCONN, "cannot be finished without d"):
            await mirror.forget("abcde", "e")
        await mirror.start("d")
        async with mirror.opening("abcde") as volume:
            await anyio.sleep(1)
            assert messages(volume, "resize-unfinished") == ["the removal of replica e is unfinished"]
            await mirror.stop("a")
            with refused(errno.EBUSY, "one at a time"):
                await volume.admin.forget("a")
        await mirror.start("a")
        await mirror.forget("abcde", "e")
        await assert_healthy(mirror, "abcd")


def generations(mirror):
    return [superblock.decode("mirror", each.store.root.xattrs).generations for each in mirror.cluster.bricks.values()]


async def test_generations_do_not_advance_while_positions_change():
    async def write_and_wait(*args):
        await overwrite(volume, b"new")
        before = generations(mirror)
        await anyio.sleep(5)
        assert generations(mirror) == before
        await real(*args)

    async with resizable("abcd") as mirror:
        volume, real = await mirror.client("abcd"), reconfigure.remove_from_lists
        await mirror.stop("a")
        with mock.patch.object(reconfigure, "remove_from_lists", write_and_wait):
            await mirror.forget("abcd", "a")
        await anyio.sleep(15)
        await assert_healthy(mirror, "bcd", b"new")


async def test_generations_advance_during_an_unfinished_removal():
    """Otherwise a backup from that time would pass for the current disk."""
    async with resizable("abcd") as mirror:
        await mirror.stop("d")
        await interrupted(mirror.forget("abcd", "d"), 3)
        before = generations(mirror)[0][0]
        async with mirror.opening("abcd") as volume:
            await overwrite(volume, b"new")
            assert messages(volume, Code.FORGOTTEN) == ["it is being removed"]
        assert [each[0] for each in generations(mirror)[:3]] == [before + 1] * 3


async def test_outdated_spec_cannot_forget_the_member_in_the_place_of_a_removed_one():
    async with resizable("abce", "d") as mirror:
        await mirror.stop("d")
        with refused(errno.EINVAL, "the member in its place is named e"):
            await mirror.forget("abcd", "d")


async def test_reload_does_not_take_a_removed_replica_for_a_member():
    async with resizable("abc", "d") as mirror:
        volume = await mirror.reloadable("abcd")
        with refused(errno.EINVAL, "omits the member c"):
            await volume.reconfigure(spec_text("abd"))


async def test_hint_shortens_a_spec_that_leaves_too_few_votes_to_fill_a_disk():
    async with resizable("abc", "xde") as mirror, mirror.entered("xbcde") as admin:
        await admin.accept("x")
        (problem,) = [each for each in await admin.needs_decision() if each.code == Code.NO_MAJORITY]
        assert [each.purpose.split(" from ")[0] for each in problem.remedies] == ["remove d and e"]


# --- interruptions and other clients ----------------------------------------------------------------------------------


async def interrupted(command, stores):
    """Run a command, and stop it after this number of changes to a root's lists. Return whether it had more."""
    real, done = superblock.Root.store, count(1)

    async def store(root, **fields):
        await real(root, **fields)
        if fields.keys() & {"members", "predecessors"} and next(done) == stores:
            raise OSError(errno.EINTR, "interrupted")

    with mock.patch.object(superblock.Root, "store", store), refused(errno.EINTR, "interrupted"):
        await command


@pytest.mark.parametrize("stores", nightly_except(range(1, 8), ci=[1, 5]))
@pytest.mark.parametrize("is_abandoned", [False, True])
async def test_interrupted_accept_is_repeated_or_abandoned(stores, is_abandoned):
    async with resizable("abc", "d") as mirror:
        volume = await mirror.client("abcd")
        await interrupted(mirror.add("abcd", "d"), stores)
        await anyio.sleep(5)
        await overwrite(volume, b"new")
        if is_abandoned:
            await mirror.stop("d")
            await mirror.forget("abcd", "d")
        else:
            await mirror.add("abcd", "d")
        await anyio.sleep(15)
        await assert_healthy(mirror, "abc" if is_abandoned else "abcd", b"new")


@pytest.mark.parametrize("stores", nightly_except(range(1, 7), ci=[1, 4]))
async def test_interrupted_forget_is_repeated(stores):
    async with resizable("abcd") as mirror:
        volume = await mirror.client("abcd")
        await mirror.stop("a")
        await interrupted(mirror.forget("abcd", "a"), stores)
        await mirror.start("a")
        await overwrite(volume, b"new")
        await mirror.forget("abcd", "a")
        await anyio.sleep(15)
        await assert_healthy(mirror, "bcd", b"new")


async def test_disk_that_dies_during_a_removal_can_be_replaced():
    async with resizable("abcd", "xy") as mirror:
        await mirror.stop("d")
        await interrupted(mirror.forget("abcd", "d"), 3)
        await mirror.stop("c")
        async with mirror.entered("abxy") as admin:
            for name in "yx":
                await admin.accept(name, anyway=False)
        async with mirror.opening("abxy") as volume:
            assert (await volume.heal(verify=True)).clean
        assert await mirror.read("abxy", without="a") == b"old"


@pytest.mark.parametrize("command", ["add", "forget"])
async def test_client_that_registers_no_fingerprint_blocks_a_change(command):
    """So do those of the releases that cannot follow one."""
    async with resizable(*(("abc", "d") if command == "add" else ("abcd",))) as mirror:
        with mock.patch.object(monitor, "fingerprint", return_value="trusted.afr.a"):
            await mirror.client("abcd")
            await anyio.sleep(1)
        before = dict(mirror.cluster.bricks["a"].store.root.xattrs)
        await mirror.stop(*"d" * (command == "forget"))
        with refused(errno.EBUSY, "has not acknowledged the members"):
            await getattr(mirror, command)("abcd", "d")
        assert mirror.cluster.bricks["a"].store.root.xattrs == before


@pytest.mark.parametrize(
    "scenario",
    [
        scenarios.old_spec_connects_during_accept,
        scenarios.removed_replica_returns_during_forget,
        scenarios.last_holders_are_removed,
        scenarios.spec_omits_a_member,
    ],
)
async def test_no_client_reads_stale_data(scenario):
    await scenario()
