"""A client stalls before each of its fops in turn, and loses its locks, while a rival changes the same names."""

import errno
from contextlib import asynccontextmanager
from itertools import count

import anyio
import attrs
import pytest

from tests.support.cases import nightly_except
from tests.support.cluster.path_fops import PathFops
from tests.support.cluster.unify_bench import MultiClientRoot, error_of
from volgraph.graph import Acknowledged, Graph, ReadyReply, Translator
from volgraph.graph.admin import Checkable, find
from volgraph.translators import Afr, Memory, Unify
from volgraph.translators.cluster.unify import intents

pytestmark = [pytest.mark.anyio, pytest.mark.virtual_time]


@attrs.define
class Stall:
    """Holds a client from its fop number `at` on. None lets all pass."""

    at: int | None = None
    sent: int = 0
    reached: anyio.Event = attrs.field(factory=anyio.Event)
    resume: anyio.Event = attrs.field(factory=anyio.Event)


@attrs.define(eq=False)
class Lockless(Translator):
    """One client's link to a brick, which grants every lock on a name."""

    stall: Stall = attrs.field(kw_only=True)

    def entrylk(self, call, domain, loc, name, *args):
        return ReadyReply(Acknowledged()) if name else self.child.entrylk(call, domain, loc, name, *args)

    async def relay(self, fop, *args, **kwargs):
        if self.stall.at is not None:
            self.stall.sent += 1
            if self.stall.sent > self.stall.at:
                self.stall.reached.set()
                await self.stall.resume.wait()
        return await super().relay(fop, *args, **kwargs)


async def perform(client, step):
    """Return the errno of a step such as `rename f g`. A new file contains its last word."""
    verb, *words = step.split()
    if verb == "create":
        return await error_of(client.create_inline(words[0], words[1].encode()))
    return await error_of(getattr(client, verb)(*words))


async def populate(client):
    for step in ("create f F", "create g G", "create h H", "mkdir d", "mkdir e"):
        assert await perform(client, step) is None


@asynccontextmanager
async def two_clients(disks, member=Memory):
    bricks, stalls = [member(f"brick{number}") for number in range(disks + 1)], [Stall(), Stall()]

    def pool(stall):
        names, *children = [Lockless(f"to-{brick.name}", [brick], stall=stall) for brick in bricks]
        return Unify("pool", children, namespace=names, scheduler="rr")

    pools = [*map(pool, stalls)]
    async with Graph(MultiClientRoot("fork", pools)) as graph:
        await anyio.sleep(1)  # mirrors start up
        for each in pools:
            each._scheduler.turn = 0
        slow, rival = (PathFops(graph, each) for each in pools)
        await populate(rival)
        await slow.tree()
        yield slow, stalls[0], rival


async def race(step, rivals, disks, member, at):
    """Return the errno of `step`, those of `rivals`, the tree and the findings. Return None if it has no fop `at`."""
    async with two_clients(disks, member) as (slow, stall, rival):
        stall.at = at
        stalled = slow.graph.tasks.start(perform(slow, step))
        with anyio.move_on_after(1) as timeout:
            await stall.reached.wait()
        if timeout.cancelled_caught:
            stall.resume.set()
            return None
        errors = [await perform(rival, each) for each in rivals]
        stall.resume.set()
        error = await stalled
        try:
            tree = await rival.tree()
        except OSError:
            tree = "unreadable"
        return error, errors, tree, {each.kind for each in await find(rival.top, Checkable).check()}


async def in_order(step, rivals, position):
    """Return the same on one brick, with `step` at a position among `rivals`, or left out for None."""
    steps = [*rivals] if position is None else [*rivals[:position], step, *rivals[position:]]
    async with Graph(brick := Memory("brick")) as graph:
        client = PathFops(graph, brick)
        await populate(client)
        errors = [await perform(client, each) for each in steps]
        return errno.ESTALE if position is None else errors.pop(position), errors, await client.tree()


async def anomalies(step, rivals, disks, member=Memory):
    """Return the results that no order of the steps explains. After ENOTCONN, `step` may have had its effect or not."""
    serial = [await in_order(step, rivals, position) for position in (None, *range(len(rivals) + 1))]
    found = []
    for at in count():
        if (result := await race(step, rivals, disks, member, at)) is None:
            break
        error, errors, tree, findings = result
        allowed = [each[1:] for each in serial if error == errno.ENOTCONN or bool(each[0]) == bool(error)]
        if (errors, tree) not in allowed or "lost" in findings:
            found.append((at, *result))
    assert at > 1
    return found


RACES = {
    "create n A": ["find n", "create n B", "mkdir n", "create n B; rename n m", "rename g n", "unlink n; create n B"],
    "link f n": ["find n", "create n B", "link g n", "rename n m", "rename g f"],
    "unlink f": ["unlink f", "unlink f; create f B", "rename g f", "rename h f", "rename f n", "link f n"],
    "rename g f": ["rename h f", "unlink f; create f B", "create g B", "rename f g", "unlink g; create g B"],
    "rename h f": ["rename g f", "unlink f; create f B", "create h B; rename h f"],
    "rename f n": ["create n B", "rename g n", "rename n f; create n B", "unlink n; create f B"],
    "rename d e": ["rmdir e; mkdir e", "rmdir d; mkdir d; create d/x B"],
    "mkdir n": ["rmdir n; create n B", "rmdir n; mkdir n; create n/x B"],
    "rmdir d": ["rmdir d; mkdir d", "rename e d", "rename d n", "rmdir d; mkdir d; create d/x B"],
}
CASES = [(step, each) for step, rivals in RACES.items() for each in rivals]
IN_CI = [("create n A", "find n"), ("rename g f", "rename h f")]


@pytest.mark.parametrize("disks", [1, 2])
@pytest.mark.parametrize(("step", "rivals"), CASES)
async def test_stalled_client_leaves_the_files_of_a_rival_intact(step, rivals, disks):
    assert await anomalies(step, rivals.split("; "), disks) == []


@pytest.mark.parametrize(("step", "rivals"), nightly_except(CASES, ci=IN_CI))
async def test_recommended_mirrors_check_the_steps_of_a_stalled_client(step, rivals):
    def mirror(name):
        return Afr.recommended(name, [Memory(name + each) for each in "abc"])

    assert await anomalies(step, rivals.split("; "), 1, mirror) == []


@pytest.mark.parametrize(
    ("step", "rivals"),
    [("create n A", "create n B"), ("unlink f", "unlink f; create f B"), ("rename g f", "rename h f")],
)
async def test_steps_that_name_no_file_do_damage(step, rivals, monkeypatch):
    monkeypatch.setattr(intents, "expecting", lambda *gfids: b"")
    assert await anomalies(step, rivals.split("; "), 1)


@pytest.mark.parametrize("disks", [1, 2])
async def test_stalled_rmdir_spares_the_next_directory_of_that_name(disks):
    async with two_clients(disks) as (slow, stall, rival):
        stall.at = 0
        stall.resume.set()
        await slow.rmdir("e")
        fops = stall.sent
    async with two_clients(disks) as (slow, stall, rival):
        stall.at = fops - disks - 1  # before the rmdir of each member
        stalled = slow.graph.tasks.start(perform(slow, "rmdir d"))
        await stall.reached.wait()
        await rival.rmdir("d")
        gfid = await rival.mkdir("d")
        stall.resume.set()
        assert await stalled == errno.ESTALE
        for member in rival.top.below:
            assert (await PathFops(rival.graph, member).find("d")).gfid == gfid
