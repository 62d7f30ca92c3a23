"""After a power cut, the servers of a tree start in any order, and a client with `wait` outlasts them."""

import errno
import random

import anyio
import pytest

from tests.support.protocol.simulated import fails
from tests.support.protocol.trees import client, new_site
from tests.support.rules import blame_mirror
from volgraph.graph import Translator
from volgraph.testing import run
from volgraph.translators import Memory

HOSTS = ("n0", "n1", "n00", "n01", "n10", "n11", *(f"n{number:03b}" for number in range(8)))


def node(name: str) -> Translator:
    return Memory(name) if len(name) == 4 else blame_mirror(name, [client(name + side) for side in "01"])


@pytest.mark.parametrize("seed", range(4))
def test_wait_outlasts_servers_that_start_in_any_order(seed: int) -> None:
    hosts = list(HOSTS)
    if seed:  # else from the top down
        random.Random(seed).shuffle(hosts)

    async def main() -> None:
        async with new_site() as site:

            async def start_servers() -> None:
                for host in hosts:
                    await site.serve(node(host))
                    await anyio.sleep(2)

            site.tasks.start_soon(start_servers)
            async with site.open(node("n"), wait=120) as vol:
                await vol.write_bytes("/f", b"x")
                assert await vol.read_bytes("/f") == b"x"

    run(main, seed=seed)


@pytest.mark.parametrize("hosts", ["n00", "n00,standby"])
@pytest.mark.parametrize(("wait", "waited"), [(None, 0), (30, 30)])
def test_opening_down_volume_blocks_only_with_explicit_wait(hosts: str, wait: float | None, waited: int) -> None:
    async def main() -> None:
        async with new_site() as site:
            await site.serve(node("n00"))
            await anyio.sleep(5)
            began = anyio.current_time()
            with fails(errno.ENOTCONN):
                async with site.open(client("n00", hosts), wait):
                    pass
            assert round(anyio.current_time() - began) == waited

    run(main, seed=1)
