"""Trees of mirrors with a server at each node, in virtual time."""

from collections.abc import AsyncIterator, Callable
from contextlib import AsyncExitStack, asynccontextmanager
from typing import Any

import anyio
import attrs
import pytest

import volgraph
from tests.support.rules import blame_mirror
from volgraph.graph import FOPS, Translator
from volgraph.testing import SimNetwork, simulated
from volgraph.translators import Client, Memory, Server

PORT = 24007


@attrs.define
class Tree:
    """Each node runs on a host of its own name. The root is `n`, its children are `n0` and `n1`, and so on."""

    network: SimNetwork
    stack: AsyncExitStack
    nodes: dict[str, Any] = attrs.field(factory=dict)
    vol: Any = None

    async def serve(self, top: Translator) -> Client:
        self.nodes[top.name] = top
        server = Server("server", [top], listen_port=PORT, auth={top.name: "*"})
        await self.stack.enter_async_context(volgraph.Graph(server, simulated(1, top.name, self.network)))
        await anyio.sleep(2)
        return self.client(top.name)

    def client(self, name: str) -> Client:
        return Client(f"to-{name}", remote_host=name, remote_port=PORT, remote_subvolume=name)

    async def mirror(self, name: str, depths: tuple[int, ...], **options: Any) -> Translator:
        """A mirror with one served subtree for each of the `depths`. Depth 0 is a brick."""
        children = []
        for number, depth in enumerate(depths):
            child = f"{name}{number}"
            node = await self.mirror(child, (depth - 1, depth - 1)) if depth else Memory(child)
            children.append(await self.serve(node))
        return blame_mirror(name, children, **options)

    async def open(self, top: Translator, host: str = "client") -> None:
        self.nodes[top.name] = top
        opening = volgraph.open(top, wait=60, seams=simulated(1, host, self.network))
        self.vol = await self.stack.enter_async_context(opening)

    @asynccontextmanager
    async def offline(self, name: str) -> AsyncIterator[None]:
        """Cut a node off from its parent."""
        parent = "client" if len(name) == 2 else name[:-1]
        self.network.partition(parent, name)
        await anyio.sleep(60)
        yield
        self.network.mend()
        await anyio.sleep(60)


@asynccontextmanager
async def empty_tree() -> AsyncIterator[Tree]:
    async with AsyncExitStack() as stack:
        yield Tree(SimNetwork(1), stack)


@asynccontextmanager
async def served_tree(depth: int, **options: Any) -> AsyncIterator[Tree]:
    """A binary tree with 2 ** depth bricks. The `options` are those of the root."""
    async with empty_tree() as tree:
        await tree.open(await tree.mirror("n", (depth - 1, depth - 1), **options))
        yield tree


async def put(vol: Any, path: str, mode: str = "w", data: bytes = b"x" * 4096) -> None:
    async with await vol.open(path, mode) as file:
        await file.write(data)


def record_fops(monkeypatch: pytest.MonkeyPatch) -> list[tuple[str, str]]:
    """Return a list that collects (brick, fop) for every fop that a memory brick receives."""
    seen: list[tuple[str, str]] = []

    def recording(name: str, real: Callable[..., Any]) -> Callable[..., Any]:
        def fop(self: Memory, *args: Any, **kwargs: Any) -> Any:
            seen.append((self.name, name))
            return real(self, *args, **kwargs)

        fop.__name__ = name
        return fop

    for name in FOPS:
        monkeypatch.setattr(Memory, name, recording(name, getattr(Memory, name)))
    return seen


def contents_of_bricks(tree, path):
    return {name: bytes(node.image()[path].content) for name, node in tree.nodes.items() if isinstance(node, Memory)}
