"""Served mirrors on a simulated network, in virtual time and with bricks in memory.

Figures from here are counts, or follow from counts, so they do not depend on the machine. CPU and disk time are not
modelled.
"""

import asyncio
import selectors
from collections import Counter, defaultdict
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine
from contextlib import AsyncExitStack, asynccontextmanager
from typing import Any

import anyio

import volgraph
from tests.support.rules import blame_mirror
from volgraph.graph import Translator
from volgraph.testing import SimNetwork, simulated
from volgraph.testing.runtime.loop import now
from volgraph.translators import Afr, Client, Memory, Server, WriteBehind

SEED = 1
PORT = 24007
ONE_WAY_SECONDS = 50e-6
DISTANT_ROUND_TRIP_SECONDS = 0.02
UPLINK_BYTES_PER_SECOND = 125e6  # 1 Gbit/s
MIB = 1 << 20
SETTLE_SECONDS = 20
"""Long enough for delayed post-ops and unlocks to be sent, and for a client to reconnect."""


class _TimeSkipper(selectors.SelectSelector):
    """A selector that advances a clock instead of waiting."""

    now = 0.0

    def select(self, timeout: float | None = None) -> list[Any]:
        if timeout is None:
            raise RuntimeError("deadlock: all tasks wait, and no timer is set")
        self.now += timeout
        return []


class _VirtualLoop(asyncio.SelectorEventLoop):
    def __init__(self) -> None:
        self._skipper = _TimeSkipper()
        super().__init__(self._skipper)

    def time(self) -> float:
        return self._skipper.now


def simulate[R](main: Coroutine[Any, Any, R]) -> R:
    """Run a coroutine in virtual time, with tasks in asyncio's order.

    The testing kit's loop shuffles tasks. A lock then overtakes its create, which costs extra round trips.
    """
    with asyncio.Runner(loop_factory=_VirtualLoop) as runner:
        return runner.run(main)


async def seconds(work: Awaitable[object]) -> float:
    """Return the virtual time that `work` takes. The volume is idle again when this returns."""
    began = anyio.current_time()
    await work
    elapsed = anyio.current_time() - began
    await anyio.sleep(SETTLE_SECONDS)
    return elapsed


class LimitedUplinks(SimNetwork):
    """A network on which all connections of a host share one uplink, first come, first served."""

    def __init__(self, one_way: float = ONE_WAY_SECONDS, bytes_per_second: float = UPLINK_BYTES_PER_SECOND) -> None:
        super().__init__(SEED, delay=(one_way, one_way))
        self._bytes_per_second = bytes_per_second
        self._queued: Counter[str] = Counter()
        self._busy_until: defaultdict[str, float] = defaultdict(float)

    def transit_time(self, sender: str, receiver: str) -> float:
        size, self._queued[sender] = self.bytes_sent[sender] - self._queued[sender], self.bytes_sent[sender]
        self._busy_until[sender] = max(now(), self._busy_until[sender]) + size / self._bytes_per_second
        return self._busy_until[sender] - now() + super().transit_time(sender, receiver)


def client_of(host: str, volume: str = "") -> Client:
    volume = volume or host
    return Client(f"to-{volume.removeprefix('to-')}", remote_host=host, remote_port=PORT, remote_subvolume=volume)


def fan_out(shape: str, leaves: int) -> int:
    """Return the number of servers directly below a node that has so many leaves."""
    return leaves if shape == "flat" else 3 if leaves % 3 == 0 else 2


@asynccontextmanager
async def served_volume(
    shape: str,
    replicas: int,
    network: SimNetwork,
    write_behind: bool = False,
    build: Callable[..., Afr] = blame_mirror,
    **options: Any,
) -> AsyncIterator[volgraph.Volume]:
    """Start a `flat` mirror, a `tree` of mirrors, or one mirror whose leaves are `relayed` by a tree of servers.

    Yield the client's volume, idle and with the directory /d. A tree is binary, or ternary for nine leaves.

    Each server has its own host. Those of the first level are n0, n1 and so on. `build` creates each mirror,
    with `options`.
    """
    async with AsyncExitStack() as stack:

        async def below(name: str, leaves: int) -> list[Translator]:
            count = fan_out(shape, leaves)
            return [link for index in range(count) for link in await served(f"{name}{index:x}", leaves // count)]

        async def served(name: str, leaves: int) -> list[Translator]:
            exports: list[Translator] = [Memory(name)] if leaves == 1 else await below(name, leaves)
            if leaves > 1 and shape == "tree":
                exports = [build(name, exports, **options)]
            server = Server("server", exports, listen_port=PORT, auth={each.name: "*" for each in exports})
            await stack.enter_async_context(volgraph.Graph(server, simulated(SEED, name, network)))
            return [client_of(name, each.name) for each in exports]

        top: Translator = build("n", await below("n", replicas), **options)
        if write_behind:
            top = WriteBehind("behind", [top], active=True)
        volume = await stack.enter_async_context(volgraph.open(top, seams=simulated(SEED, "client", network)))
        await volume.mkdir("/d")
        async with volume.open("/d/first", "w") as file:  # the first change also updates the generation numbers
            await file.write(b"first")
        await anyio.sleep(2 * SETTLE_SECONDS)
        yield volume
