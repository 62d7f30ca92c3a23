"""Clients keep changing a large directory during its heal, and its blame is cleared only if the replicas are equal."""

import errno
import itertools
import random
from contextlib import asynccontextmanager, suppress
from functools import partial

import anyio
import pytest

from tests.support.cluster.bench import afr_of, clients, heal_and_check, lock_count
from tests.support.cluster.path_fops import PathFops
from tests.support.rules import blame_plan
from volgraph import testing
from volgraph.graph import fail
from volgraph.testing import brick
from volgraph.translators.cluster.afr.blame.heal import survey
from volgraph.translators.cluster.afr.mirror.changelog import Kind, flag

OLD = [f"old{number}" for number in range(6)]


def on_virtual_time(test):
    return pytest.mark.anyio(pytest.mark.virtual_time(test))


@pytest.fixture(autouse=True)
def every_directory_is_large(monkeypatch):
    monkeypatch.setattr(survey, "LOCKED_ENTRIES", 0)
    monkeypatch.setattr(survey, "LOOKUP_COST", 0)
    monkeypatch.setattr(survey, "LISTING_BYTES", 512)
    monkeypatch.setattr(survey, "LOCAL_PAGE_BYTES", 512)


@pytest.fixture
def after_listing(monkeypatch):
    """A list of actions. Each survey runs the next one when it has compared the replicas, before it takes the lock."""
    actions, compare = [], survey._differing_names

    async def compare_and_act(healing):
        names = await compare(healing)
        if actions:
            with anyio.fail_after(5):
                await actions[0]()
            del actions[0]
        return names

    monkeypatch.setattr(survey, "_differing_names", compare_and_act)
    yield actions
    assert not actions


@asynccontextmanager
async def missed_create(copies=2, sink=1, **options):
    async with clients(2, copies, **{"quorum_type": "none", **options}) as (healer, other):
        await healer.mkdir("d")
        for name in OLD:
            await healer.write(f"d/{name}", name.encode())
        await afr_of(healer).rest()
        with healer.offline(sink):
            await healer.write("d/missed", b"missed")
            await afr_of(healer).rest()
        yield healer, other


async def refused_by_sink(bench, change, *args):
    bench.links[1].refuse = lambda fop, args: fail(errno.EIO) if fop in ("unlink", "mknod") else None
    await change(*args)
    await afr_of(bench).rest()
    bench.links[1].refuse = lambda fop, args: None


@on_virtual_time
@pytest.mark.parametrize("client", [0, 1])
@pytest.mark.parametrize("sink", [0, 1])
async def test_writers_continue_during_comparison(after_listing, client, sink):
    async with missed_create(sink=sink) as benches:
        writer = benches[client]

        async def change():
            await writer.write("d/new", await writer.read("d/missed"))
            await writer.rename("d/missed", "d/old0")
            await writer.unlink("d/old1")
            await afr_of(writer).rest()
            benches[0].links[sink].received.clear()

        after_listing.append(change)
        await heal_and_check(benches[0])
        assert "readdirp" not in benches[0].links[sink].received
        assert sorted(await writer.names("d")) == ["new", "old0", *OLD[2:]]
        assert await writer.read("d/old0") == b"missed"


@on_virtual_time
async def test_missed_name_is_usable_during_comparison_if_quorum_needs_the_sink(after_listing, monkeypatch):
    async with missed_create() as (healer, other):
        monkeypatch.setattr(type(afr_of(other).replicas.quorum), "met", lambda self, children: len(children) == 2)
        after_listing.append(partial(other.unlink, "d/missed"))
        await heal_and_check(healer)
        assert sorted(await healer.names("d")) == OLD


@on_virtual_time
async def test_survey_finds_out_of_band_changes(after_listing):
    async with missed_create() as (healer, other):
        await PathFops(healer.graph, healer.bricks[1]).unlink("d/old0")
        await PathFops(healer.graph, healer.bricks[1]).write("d/added", b"added")
        after_listing.append(partial(other.mkfifo, "d/new"))
        await heal_and_check(healer)
        assert sorted(await healer.names("d")) == ["added", "missed", "new", *OLD]


@on_virtual_time
async def test_removal_missed_after_listing_is_healed(after_listing):
    async with missed_create() as (healer, other):
        after_listing.append(partial(refused_by_sink, other, other.unlink, "d/old0"))
        await heal_and_check(healer)
        assert sorted(await healer.names("d")) == ["missed", *OLD[1:]]


@on_virtual_time
@pytest.mark.parametrize("trace", ["counter", "dirty flag", "reconnection"])
async def test_unjournaled_change_after_listing_is_healed(after_listing, trace):
    async with missed_create() as (healer, _):
        keys, source = afr_of(healer).replicas.keys, PathFops(healer.graph, healer.bricks[0])

        async def change():
            await source.mkfifo("d/late")
            if trace == "reconnection":  # the healer loses its lock, so another one may have cleared the counter
                with healer.offline(1):
                    await anyio.sleep(0.1)
                await anyio.sleep(0.1)
            else:
                update = keys.blame([1], [Kind.ENTRY]) if trace == "counter" else flag(keys.dirty, Kind.ENTRY)
                await update.store(source.top, source.call, await source.loc("d"))

        after_listing.append(change)
        await heal_and_check(healer)


@on_virtual_time
async def test_directory_may_be_removed_during_its_survey(after_listing):
    async with missed_create() as (healer, other):

        async def remove():
            for name in (*OLD, "missed"):
                await other.unlink(f"d/{name}")
            await other.rmdir("d")
            await afr_of(other).rest()

        after_listing.append(remove)
        await heal_and_check(healer)
        assert await healer.names() == []


async def change_randomly(bench, draw, model):
    for step in range(8):
        for _ in range(draw.randrange(6)):
            await anyio.lowlevel.checkpoint()
        name, new = draw.choice(sorted(model)), draw.choice([f"new{step}", "missed", OLD[0]])
        if new not in model and draw.random() < 0.5:
            await bench.write(f"d/{new}", model.setdefault(new, b"%d" % step))
        elif name != new and (len(model) < 3 or draw.random() < 0.6):
            await bench.rename(f"d/{name}", f"d/{new}")
            model[new] = model.pop(name)
        elif len(model) > 2:
            await bench.unlink(f"d/{name}")
            del model[name]
        await afr_of(bench).rest()


@on_virtual_time
@pytest.mark.parametrize("seeds", [range(20), pytest.param(range(20, 500), marks=pytest.mark.soak)])
async def test_concurrent_changes_survive_refusals_and_a_killed_healer(seeds):
    for seed in seeds:
        await race(seed)


async def race(seed):
    draw, fops, heal = random.Random(seed), itertools.count(), anyio.CancelScope()
    sink, last_fop = draw.randrange(2), draw.randrange(120)
    model = {name: name.encode() for name in (*OLD, "missed")}

    def refuse(fop, args):
        return fail(errno.EIO) if fop in ("unlink", "rename", "create") and draw.random() < 0.2 else None

    async with missed_create(draw.choice([2, 3]), sink) as (healer, other):
        other.links[sink].refuse = refuse
        healer.links[sink].refuse = lambda fop, args: heal.cancel() if next(fops) == last_fop else None
        async with anyio.create_task_group() as group:
            group.start_soon(change_randomly, other, draw, model)
            with heal, suppress(OSError):
                await afr_of(healer).heal()
        await anyio.sleep(30)
        await heal_and_check(healer)
        assert {name: await healer.read(f"d/{name}") for name in await healer.names("d")} == model, seed
        assert not lock_count(healer), seed


@pytest.mark.parametrize("examples", [1, pytest.param(60, marks=pytest.mark.soak)])
@pytest.mark.parametrize("host_faults", [(), "all"])
def test_simulated_cluster_converges_with_surveys(examples, host_faults):
    tree = blame_plan("mirror", brick("a"), brick("b"), brick("c"))
    testing.check_simulation(tree, examples=examples, host_faults=host_faults)
