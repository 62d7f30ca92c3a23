"""A client dies after its entry change has reached only some servers, and a second client uses those entries.

Before and after a heal, the second client must see a tree in which the change either happened or did not.
"""

import errno
import os
import random
import shutil
from functools import partial
from itertools import combinations, product
from pathlib import Path

import anyio
import pytest

from tests.support.cases import soak, soak_except
from tests.support.cluster.interrupted_changes import fill, take_offline, tree, try_step, two_clients
from volgraph import testing
from volgraph.graph import ReplyFuture
from volgraph.testing.in_place import write_in_place
from volgraph.translators import Afr, Client

CHANGES = {
    "a file is renamed": ("d/S", "rename d/S d/T"),
    "a file replaces another": ("d/S d/T", "rename d/S d/T"),
    "a directory is renamed": ("d/S/ d/S/f", "rename d/S d/T"),
    "a directory replaces another": ("d/S/ d/S/f d/T/", "rename d/S d/T"),
    "a file is moved": ("d/S", "rename d/S e/T"),
    "a file is moved onto another": ("d/S e/T", "rename d/S e/T"),
    "a directory is moved": ("d/S/ d/S/f", "rename d/S e/T"),
    "a file is linked": ("d/S", "link d/S d/T"),
    "a file is removed": ("d/S", "unlink d/S"),
    "a directory is removed": ("d/S/", "rmdir d/S"),
    "a directory is made": ("", "mkdir d/S"),
}
"""The initial entries, and the change."""
USES = [
    "rename {} d/done",
    "rename {} done",
    "rename d/file {}",
    "rename d/folder {}",
    "link {} d/second",
    "unlink {}",
    "rmdir {}",
    "rmtree {}",
    "mkdir {}",
    "write_bytes {}",
    "write_bytes {}/new",
    "write_bytes {}-beside",
    "heal",
]


class Directory:
    """The same calls on a real directory."""

    def __init__(self, root):
        shutil.rmtree(root, ignore_errors=True)
        root.mkdir()
        self.root = root

    async def heal(self):
        pass

    def __getattr__(self, name):
        async def call(*args):
            function = getattr(os, name, None) or getattr(shutil, name, None) or getattr(Path, name)
            return function(*[self.root / each[1:] if isinstance(each, str) else each for each in args])

        return call


async def expected(base_dir, paths, before, steps):
    directory = Directory(base_dir)
    await fill(directory, paths)
    assert all([await try_step(directory, step) for step in before])
    return [await try_step(directory, step) for step in steps], await tree(directory)


async def die_in(vol, network, change, reached, when_lost=lambda *args: None, fop=None):
    """Kill the client after its change has been sent only to the servers in `reached`."""
    lost = []

    def lose(client, *args):
        when_lost(client, *args)
        lost.append(ReplyFuture())
        return lost[-1]

    for client in vol.graph.find(Client):
        if client.remote_host not in reached:
            setattr(client, fop or change.split()[0], partial(lose, client))
    async with anyio.create_task_group() as group:
        group.start_soon(try_step, vol, change)
        await anyio.sleep(1)
        assert lost
        network.die("dying")
        await anyio.sleep(1)
        for result in lost:
            result.reject(OSError(errno.ENOTCONN, "dead"))


async def observe(paths, change, steps, servers, reached, offline, eager):
    """`offline` names the servers that the second client cannot reach during its steps."""
    async with two_clients(servers, eager) as (network, bricks, dying, vol):
        await fill(vol, paths)
        await anyio.sleep(10)
        await die_in(dying, network, change, reached)
        await take_offline(network, offline)
        results, before = [await try_step(vol, step) for step in steps], await tree(vol)
        network.mend()
        await anyio.sleep(20)
        after_return = await tree(vol) if offline else before
        report = await vol.heal()
        assert report.clean, report
        assert all(brick.image() == bricks[0].image() for brick in bricks)
        assert not vol.graph.find(Afr)[0].protocol.dirtying
        healed = await tree(vol)
        if not any(step.startswith("link") for step in (change, *steps)):
            assert {(await vol.stat(path)).st_nlink for path in healed if healed[path]} == {1}
        return results, before, after_return, healed


def cases(change, servers, sample):
    """Return pairs of the servers that the change reaches and the second client's next step."""
    some = [each for count in range(1, len(servers)) for each in combinations(servers, count)]
    every = [*product(some, sorted({use.format(path) for use in USES for path in change.split()[1:]}))]
    return every if sample is None else random.Random(change + servers).sample(every, sample)


samples = pytest.mark.parametrize("sample", [5, soak(None)])
"""CI draws five combinations of reached servers and next use, with a fixed seed. Soak tries all."""
LOCKING = [("ab", "auto auto"), ("ab", "auto off"), ("ab", "off off"), ("abc", "off auto")]
"""The servers, and the eager entry locks of the two clients."""


@samples
@pytest.mark.parametrize(
    ("name", "servers", "eager"),
    soak_except(
        [(name, *locking) for name, locking in product(CHANGES, LOCKING)],
        ci=[
            ("a file is renamed", "ab", "auto auto"),
            ("a file replaces another", "abc", "off auto"),
            ("a directory is moved", "ab", "auto auto"),
            ("a file is removed", "ab", "auto auto"),
        ],
        nightly=[
            ("a directory is renamed", "ab", "off off"),
            ("a directory replaces another", "ab", "auto off"),
            ("a file is moved", "ab", "off off"),
            ("a file is moved onto another", "ab", "auto auto"),
            ("a file is linked", "ab", "auto off"),
            ("a directory is removed", "abc", "off auto"),
            ("a directory is made", "ab", "off off"),
        ],
    ),
)
def test_interrupted_entry_change_appears_atomic_to_second_client(tmp_path, name, servers, eager, sample):
    paths, change = CHANGES[name]
    for reached, step in cases(change, servers, sample):
        scenario = partial(observe, paths, change, [step], servers, reached, "", eager.split())
        results, before, _, healed = testing.run(scenario, seed=1).value
        allowed = [anyio.run(expected, tmp_path / "model", paths, first, [step]) for first in ([], [change])]
        assert (results, before) in allowed, (reached, step)
        assert healed == before, (reached, step)


@samples
@pytest.mark.parametrize(
    ("name", "servers", "offline"),
    soak_except(
        [(name, *outage) for name, outage in product(CHANGES, [("ab", "a"), ("ab", "b"), ("abc", "a")])],
        ci=[
            ("a file is renamed", "ab", "a"),
            ("a file is moved onto another", "abc", "a"),
            ("a directory is moved", "ab", "b"),
        ],
        nightly=[
            ("a file is linked", "ab", "b"),
            ("a file is removed", "ab", "a"),
            ("a directory is made", "ab", "b"),
        ],
    ),
)
def test_returning_server_reverts_no_later_entry_change(tmp_path, name, servers, offline, sample):
    """It may restore an object that the others removed, because nothing proves that it is the same object."""
    paths, change = CHANGES[name]
    for reached, step in cases(change, servers, sample):
        scenario = partial(observe, paths, change, [step], servers, reached, offline, ("auto", "auto"))
        results, before, after_return, healed = testing.run(scenario, seed=1).value
        allowed = [anyio.run(expected, tmp_path / "model", paths, first, [step]) for first in ([], [change])]
        assert (results, before) in allowed, (reached, step)
        if results == [True] and (step.endswith("beside") or not step.startswith(("write", "heal"))):
            for later in (after_return, healed):
                assert before.items() <= later.items(), (reached, step)
                if change == "rename d/S d/T":
                    assert all(".conflict-" in path for path in later.keys() - before.keys()), (reached, step)


@pytest.mark.parametrize("offline_first", [False, True])
@pytest.mark.parametrize(
    ("name", "servers", "offline"),
    soak_except(
        [
            (name, *outage)
            for name, outage in product(CHANGES, [("ab", "a"), ("ab", "b"), ("abc", "a"), ("abc", "c")])
            if "rename" in CHANGES[name][1]
        ],
        ci=[
            ("a file is renamed", "ab", "a"),
            ("a file replaces another", "ab", "b"),
            ("a directory is renamed", "ab", "b"),
            ("a directory replaces another", "ab", "a"),
            ("a file is moved", "abc", "a"),
            ("a file is moved onto another", "abc", "c"),
            ("a directory is moved", "ab", "a"),
        ],
    ),
)
def test_file_written_during_outage_keeps_its_path_after_heal(name, servers, offline, offline_first):
    """With `offline_first`, the outage precedes the change, and the surviving client has cached the directories."""
    paths, change = CHANGES[name]

    async def scenario(reached):
        async with two_clients(servers) as (network, _, dying, vol):
            await fill(vol, paths)
            await anyio.sleep(10)
            if offline_first:
                await take_offline(network, offline)
                await tree(vol)
                await die_before_post_op(dying, network, change, reached)
            else:
                await die_in(dying, network, change, reached)
                await take_offline(network, offline)
            written = {path: path.encode() * 2 for path, data in (await tree(vol)).items() if data}
            for path, data in written.items():
                await write_in_place(vol, path, data)
            network.mend()
            await anyio.sleep(20)
            assert (await vol.heal()).clean
            assert written.items() <= (await tree(vol)).items(), reached

    for reached in [each for each in servers if not (offline_first and each == offline)]:
        testing.run(partial(scenario, reached), seed=1)


async def die_before_post_op(vol, network, change, reached):
    """Kill the client before it receives the reply, so that it blames no other server."""
    (client,) = [each for each in vol.graph.find(Client) if each.remote_host == reached]
    send = client.rename
    await die_in(vol, network, change, "", lambda each, *args: each is client and send(*args))


@pytest.mark.parametrize("eager", ["auto", "off"])
def test_health_distinguishes_interrupted_entry_change_from_active_one(eager):
    async def scenario():
        async with two_clients("ab", (eager, eager)) as (network, _, dying, vol):
            await fill(vol, "d/S")
            await anyio.sleep(10)
            await dying.mkdir("/e/locked for a second")
            verdicts = [(await vol.health()).verdict]
            await anyio.sleep(10)
            await die_in(dying, network, "rename d/S e/T", "b")
            verdicts.append((await vol.health()).verdict)
            await vol.heal()
            return [*verdicts, (await vol.health()).verdict]

    assert testing.run(scenario, seed=1).value == ["healthy", "degraded", "healthy"]


@pytest.mark.parametrize(
    ("change", "fop"), [("write_bytes d/S", "writev"), ("utime d/S", "setattr"), ("utime d", "setattr")]
)
def test_health_distinguishes_dead_writer_from_active_one(change, fop):
    async def scenario():
        async with two_clients("ab") as (network, _, dying, vol):
            await fill(vol, "d/S")
            await anyio.sleep(10)
            async with dying.open("/d/S", "r+b") as file:
                await file.write(b"locked for a second")
                verdicts = [(await vol.health()).verdict]
            await anyio.sleep(10)
            await die_in(dying, network, change, "b", fop=fop)
            verdicts.append((await vol.health()).verdict)
            await vol.heal()
            return [*verdicts, (await vol.health()).verdict]

    assert testing.run(scenario, seed=1).value == ["healthy", "degraded", "healthy"]


def test_heal_reports_files_that_reappear():
    async def scenario():
        async with two_clients("abc") as (network, _, dying, vol):
            await fill(vol, "d/S e/T")
            await anyio.sleep(10)
            await take_offline(network, "c")
            await die_before_post_op(dying, network, "rename d/S e/T", "a")
            await vol.unlink("/e/T")
            network.mend()
            await anyio.sleep(20)
            report = await vol.heal()
            return await vol.listdir("/e"), {each.path for item in report.items for each in item.came_back}

    assert testing.run(scenario, seed=1).value == (["T"], {b"S", b"T"})
