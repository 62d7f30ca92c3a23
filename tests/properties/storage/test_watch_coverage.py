"""A poll covers every byte that has differed at any time since the last one, also through a block transform."""

import random
from itertools import zip_longest

import pytest

from tests.support.storage.watches import CHANGES, WRITER, Framed, brick_of, watching
from volgraph.graph import Translator
from volgraph.testing.conformance.harness import FopBench
from volgraph.translators.storage.strict import watch_table
from volgraph.translators.storage.strict.watches import Ranges

pytestmark = pytest.mark.anyio


class Unframed(Framed):
    overhead = header_size = 0


@pytest.mark.parametrize("steps", [400, pytest.param(20_000, marks=pytest.mark.soak)])
@pytest.mark.parametrize("layer", [Translator, Framed, Unframed])
@pytest.mark.parametrize("kind", ["memory", "inline"])
async def test_poll_covers_all_changed_bytes(kind, layer, steps, tmp_path, monkeypatch):
    monkeypatch.setattr(watch_table, "RANGES_MAX", 4)
    rng, node = random.Random(steps), layer("top", [brick_of(kind, tmp_path)])
    async with watching(node) as first:
        changed = {first: set(), await first.another(): set()}
        fds = first.fd, await FopBench(node).opened(first.fd.gfid)
        for _ in range(steps):
            before = bytes((await node.readv(WRITER, first.fd, 9999, 0)).data)
            name = rng.choice([*CHANGES, *["writev"] * 9])
            await CHANGES[name](node, rng.choice(fds), rng.randrange(1, 300), rng.randbytes(rng.randrange(1, 40)))
            after = bytes((await node.readv(WRITER, first.fd, 9999, 0)).data)
            for watch, offsets in changed.items():
                offsets.update(at for at, (old, new) in enumerate(zip_longest(before, after)) if old != new)
                if rng.random() < 0.4:
                    reported = Ranges(await watch.poll())
                    assert [at for at in offsets if at not in reported] == []
                    assert layer is Framed or not reported.is_everything
                    offsets.clear()
        node.release(fds[1])
