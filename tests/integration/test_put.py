"""`put` on real directories, sockets and server processes."""

import errno
import threading
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from itertools import count
from random import Random

import anyio
import pytest

import volgraph
from tests.support.cases import nightly
from tests.support.gluster.volfiles import volume
from tests.support.kit.plugins import Store
from tests.support.listings import raw_listdir
from tests.support.put_scenes import PATH, append, check_replacement, read
from tests.support.rules import BLAME
from tests.support.scenarios.serving import served_mirror
from tests.support.stack_matrix import CLUSTERS, KINDS, Stack
from tests.support.waiting import wait_until
from volgraph.graph.staging import staged_name
from volgraph.translators import Afr

pytestmark = pytest.mark.anyio


class RecommendedStack(Stack):
    def _disk(self, position):
        return Afr.recommended(f"mirror{position}", [self._brick(name + position) for name in "abc"])


@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.parametrize("stack", [RecommendedStack, Stack])
async def test_put_works_through_every_translator(stack, kind, tmp_path):
    async with stack(kind, tmp_path).opened() as vol:
        await check_replacement(vol, kind not in ("afr", "distribute"))


@pytest.mark.parametrize("kind", KINDS)
async def test_scrub_leaves_no_copy_of_an_abandoned_file(kind, tmp_path):
    async with Stack(kind, tmp_path).opened() as vol:
        await vol.makedirs("/d/e")
        await vol.write_bytes(path := b"/d/e/" + staged_name(b"file", Random(0)), b"half")
        await vol.utime(path, (0, 0))
        assert (await vol.heal(verify=True)).clean
    assert list(tmp_path.rglob(".volgraph-put-*")) == []


async def test_put_works_on_a_path_store(tmp_path):
    async with volgraph.open(Store("store", database=str(tmp_path / "db"))) as vol:
        await check_replacement(vol, True)


@pytest.mark.parametrize(
    ("stack", "order"), [*((Stack, f"{kind}/server") for kind in CLUSTERS), (RecommendedStack, "shard/server")]
)
async def test_concurrent_unconditional_puts_all_succeed(stack, order, tmp_path):
    async def writer(number):
        for _ in range(5):
            stored.append((b"%d" % number, await vol.put("/file", b"%d" % number)))

    stored = []
    async with stack(order, tmp_path).opened() as vol:
        async with anyio.create_task_group() as group:
            for number in range(4):
                group.start_soon(writer, number)
        assert await read(vol, "/file") in stored
        assert await raw_listdir(vol) == ["file"]


def test_reload_during_the_upload_does_not_drop_the_condition(tmp_path):
    def source():
        spec.write_text(spec.read_text() + volume("outer", "cluster/afr", BLAME, "mirror"))  # it checks no condition
        vol.reconfigure(volgraph.load(spec))
        yield b"data"

    spec = tmp_path / "data.vol"
    volgraph.to_spec(RecommendedStack("", tmp_path)._disk("")).save(spec)
    with volgraph.open_sync(spec, reloadable=True) as vol:
        with pytest.raises(OSError, check=lambda error: error.errno == errno.EOPNOTSUPP):
            vol.put("/file", source(), if_version=None)
        assert not vol.exists("/file")


@pytest.mark.parametrize("rounds", [1, nightly(6)])
def test_counter_is_exact_while_servers_are_killed(tmp_path, rounds):
    """An increment appends a unique word, so the final contents show which ones were stored."""
    spec, outcomes, done = tmp_path / "data.vol", {}, threading.Event()

    async def client(name):
        async with volgraph.open(spec, wait=60) as vol:
            for number in count():
                if done.is_set():
                    return
                try:
                    word = b"%d.%d" % (name, number)
                    outcomes[word] = await append(vol, word)
                except OSError:  # of the read
                    await anyio.sleep(0.05)

    def words(*wanted):
        return {word for word, outcome in outcomes.copy().items() if outcome in wanted}

    def wait_for_increments():
        before = len(words("stored"))
        wait_until(lambda: len(words("stored")) >= before + 3, "three increments")

    with served_mirror(tmp_path) as servers, volgraph.open_sync(spec) as vol, ThreadPoolExecutor(3) as pool:
        vol.mkdir("/d")
        vol.put(PATH, b"")
        clients = [pool.submit(anyio.run, client, name) for name in range(3)]
        try:
            for victims in [servers[:1], servers[1:], servers] * rounds:
                wait_for_increments()
                for server in victims:
                    server.kill()
                for server in victims:
                    server.start()
            wait_for_increments()
        finally:
            done.set()
        for each in clients:
            each.result()
        with volgraph.open_sync(spec, wait=60) as fresh:
            final = fresh.read_bytes(PATH).split()

    print(Counter(outcomes.values()))
    assert len(final) == len(set(final))
    assert words("stored") <= set(final) <= words("stored", "unknown")
