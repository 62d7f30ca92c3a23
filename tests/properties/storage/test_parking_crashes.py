"""No kill or power loss makes a brick lose a parked object, a synced copy, or the record of a copy."""

import random
import tempfile
from collections.abc import AsyncIterator, Mapping
from contextlib import suppress

import pytest

from tests.proofs.power_loss.session import BOOT, seams_on
from tests.proofs.power_loss.states import NEXT_BOOT, Crash, scratch_directory
from tests.support.cases import soak
from tests.support.storage.bricks import in_both_modes
from tests.support.storage.crash_states import crash_states, rebuild
from tests.support.storage.parking import (
    FORCED,
    INTERNAL,
    STRICT,
    SYNCED,
    A,
    B,
    C,
    D,
    at,
    entries,
    make,
    record,
    stamp,
    state,
)
from tests.support.storage.recording_disk import RecordingDisk, recording
from volgraph.graph import ROOT_GFID, Fd, Gfid, Graph, Loc, Translator
from volgraph.testing.crash.model import Log
from volgraph.translators import Memory, Posix
from volgraph.translators.storage.memory import MemoryStore
from volgraph.translators.storage.posix.disk.recovery import sweep
from volgraph.translators.storage.strict.parking import PARKING_GFID, UNVERIFIED_INDEX_GFID, Request, parked_name

pytestmark = pytest.mark.anyio


async def workload(brick: Translator) -> AsyncIterator[Mapping[Gfid, bool]]:
    """After each step, yield the objects that must survive the next, and whether each must be parked."""
    durable: dict[Gfid, bool] = {}
    for kind, gfid, loc in [
        ("directory", A, at(parked_name(A, ROOT_GFID, 1), PARKING_GFID)),
        ("directory", B, at(b"b")),
        ("file", C, at(b"c", A)),
        ("symlink", D, at(b"d", A)),
    ]:
        await make(brick, kind, gfid, loc)
        yield durable
        await stamp(brick, gfid)
        yield (durable := {**durable, gfid: False})
    for fop, *args in [
        (brick.link, FORCED, Loc(A), at(b"a")),
        (brick.rename, STRICT, at(b"d", A), at(b"c", A)),
        (brick.rename, STRICT, at(b"a"), at(b"b")),
        (brick.link, FORCED, Loc(C), at(b"c", B)),
        (brick.unlink, STRICT, at(b"c", A)),
        (brick.link, FORCED, Loc(B), at(b"b", A)),
    ]:
        await fop(*args)
        yield durable
    await brick.fsyncdir(INTERNAL, Fd(PARKING_GFID))
    yield {**durable, D: True}
    await brick.rmdir(FORCED, at(b"b", A))
    yield (durable := dict.fromkeys((A, B, C), False))
    [entry] = [entry for entry in await entries(brick) if entry.gfid == D]
    await brick.unlink(INTERNAL, at(entry.name, PARKING_GFID))
    await make(brick, "file", D, at(b"d"))
    yield durable


async def check(brick: Translator, durable: Mapping[Gfid, bool], lost_power: bool) -> None:
    for gfid in (A, B, C, D):
        with suppress(*[FileNotFoundError] * (gfid not in durable)):
            assert await record(brick, gfid) in ([b"stamped"] if gfid in durable else [b"born", b"stamped"])
    parents, directories = {}, [ROOT_GFID, PARKING_GFID]
    for directory in directories:
        for entry in await entries(brick, directory):
            parents[entry.gfid] = directory
            assert (await state(brick, entry.gfid))[:2] == (directory == PARKING_GFID, lost_power)
            directories += [entry.gfid] * entry.iatt.is_dir
    assert parents.keys() >= durable.keys()
    assert all(parents[gfid] == PARKING_GFID for gfid, is_parked in durable.items() if is_parked)
    if B in durable and not lost_power:
        await brick.lookup(STRICT, at(b"b"))  # a rename replaces it atomically
    await stamp(brick, ROOT_GFID, SYNCED | Request.VERIFY)
    unverified = [Gfid.from_text(entry.name.decode()) for entry in await entries(brick, UNVERIFIED_INDEX_GFID)]
    assert sorted(unverified) == sorted(parents if lost_power else ())


@pytest.mark.parametrize("keep", ["all", "synced", "prefix", "subset"])
async def test_memory_brick_survives_crash_after_each_step(keep: str) -> None:
    for seed in range(17 * 10):
        async with Graph(brick := Memory("brick", store=MemoryStore(journal=True))):
            steps = workload(brick)
            promises = [await anext(steps) for _ in range(seed % 17 + 1)]
            await steps.aclose()
            brick.crash(keep, random.Random(seed))
            brick.restart()
            await check(brick, promises[-1], keep != "all")
            assert not any(item.xattrs for item in brick.image().values())


@in_both_modes
@pytest.mark.parametrize("samples", [1, soak(5, id="5")])
async def test_posix_brick_survives_crash_after_each_system_call(mode: str, samples: int) -> None:
    def posix(directory: str) -> Posix:
        return Posix("brick", directory=directory, metadata=mode, reserve="0")

    with tempfile.TemporaryDirectory(dir=scratch_directory()) as directory:
        disk = recording(directory, BOOT)
        log = disk.log
        async with Graph(brick := posix(directory), seams_on(disk)):
            await stamp(brick, ROOT_GFID)
            promises = {log.calls: {}}
            async for durable in workload(brick):
                promises[log.calls] = durable
    # A link, and a rename that replaces the same file, both change its link count. File systems keep them in order.
    link = next(n for n, effect in enumerate(log.effects) if f"{C.hex()}.{A.hex()}" in str(effect.changes))
    rng, durable = random.Random(1), {}
    for calls in range(min(promises), max(promises) + 1):
        durable = promises.get(calls, durable)
        states = [
            (kept | {link} if link + 1 in kept else kept, torn) for kept, torn in crash_states(log, calls, rng, 20, 64)
        ]
        crashes = [(NEXT_BOOT, *each) for each in rng.sample(states, min(samples, len(states)))]
        for boot, kept, torn in [(BOOT, set(range(log.made(calls))), None), *crashes]:
            image = log.image(kept, torn)
            with tempfile.TemporaryDirectory(dir=scratch_directory()) as directory:
                disk = RecordingDisk(Log(image), rebuild(image, directory), boot)
                async with Graph(brick := posix(directory), seams_on(disk)):
                    list(sweep(brick.brick))
                    print(Crash(calls, frozenset(kept), torn, boot == BOOT).describe(log))
                    await check(brick, durable, boot != BOOT)
