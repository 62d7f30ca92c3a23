"""Strict reads survive the loss of one link at any request, and give the right answer or EIO in rolling outages."""

import errno
import itertools
import random
from contextlib import contextmanager

import anyio
import pytest

import volgraph
from tests.support.cases import nightly, soak, soak_except
from tests.support.cluster.shared_mirror import mirror, shared_mirror
from volgraph.testing import FaultInjector
from volgraph.testing.in_place import write_in_place
from volgraph.translators import Memory

pytestmark = [pytest.mark.anyio, pytest.mark.virtual_time]

# --- one link breaks --------------------------------------------------------------------------------------------------


async def being_written(writer):
    writer.files.append(await writer.vol.open("/d/f", "w"))
    await writer.files[0].write(b"new")


async def writer_died(writer):
    await being_written(writer)
    await writer.cut("abc")


async def write_reached_only_a(writer):
    await writer.vol.write_bytes("/d/f", b"new")
    writer.apply_only_on("a")
    with pytest.raises(OSError):
        async with await writer.vol.open("/d/f", "a") as file:
            await file.write(b"er")


async def missed_by_c(writer):
    await writer.cut("c")
    await writer.vol.write_bytes("/tmp", b"new")
    await writer.vol.rename("/tmp", "/d/f")
    await anyio.sleep(5)


@pytest.mark.parametrize("lost", soak_except("abc", ci="a"))
@pytest.mark.parametrize(
    "state", [being_written, nightly(writer_died), nightly(write_reached_only_a), soak(missed_by_c)]
)
async def test_read_survives_loss_of_a_link_at_any_request(state, lost):
    failures = {}
    for request in itertools.count():
        async with shared_mirror(strict_reads=True) as shared:
            writer, reader = shared.clients
            await writer.vol.mkdir("/d")
            await state(writer)
            reader.links[lost].break_at(request)
            try:
                assert await reader.vol.read_bytes("/d/f") in (b"new", b"newer")
                assert await reader.vol.listdir("/d") == ["f"]
                assert not await reader.vol.exists("/tmp")
            except OSError as error:
                failures[request] = error, reader.links[lost].moments[request].fop
            if reader.links[lost].reachable:
                break
    assert request > 10
    assert not failures, "\n".join(map(str, failures.items()))


# --- rolling outages --------------------------------------------------------------------------------------------------

PATHS = ["/d/x", "/d/y", "/e/x"]


@contextmanager
def counting_eio(refused):
    refused.append(False)
    try:
        yield
    except OSError as error:
        if error.errno != errno.EIO:
            raise
        refused[-1] = True


async def change(vol, model, rng):
    path = rng.choice(PATHS + 3 * sorted(model))
    if path not in model:
        await write_in_place(vol, path, data := rng.randbytes(4))
        model[path] = data
    elif rng.random() < 0.25:
        await vol.unlink(path)
        del model[path]
    else:
        await vol.rename(path, new := rng.choice([each for each in PATHS if each != path]))
        model[new] = model.pop(path)


@pytest.mark.parametrize("seeds", [range(100), soak(range(100, 2000))], ids=len)
async def test_reads_are_correct_or_eio_during_unhealed_rolling_outages(seeds):
    refused = []
    for seed in seeds:
        rng, model = random.Random(seed), {}
        links = [FaultInjector(name, [Memory(f"{name}-disk")]) for name in "abc"]
        async with volgraph.open(mirror("top", links, strict_reads=True)) as vol:
            await vol.mkdir("/d"), await vol.mkdir("/e")
            offline = links[0]
            for _ in range(3 + seed % 5):
                await anyio.sleep(5)
                offline.come_up()
                await anyio.sleep(5)
                (offline := rng.choice(links)).go_down()
                with counting_eio(refused):
                    await change(vol, model, rng)
            for path in PATHS:
                with counting_eio(refused):
                    assert (path[3:] in await vol.listdir(path[:2])) == (path in model), seed
                with counting_eio(refused):
                    assert (await vol.read_bytes(path) if await vol.exists(path) else None) == model.get(path), seed
    assert 0 < sum(refused) < len(refused) / 5
