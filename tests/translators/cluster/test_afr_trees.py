"""Mirrors stacked on served mirrors."""

import anyio

from tests.translators.cluster.served_tree import empty_tree, put
from volgraph.testing import run
from volgraph.translators import Afr, Memory


def test_closing_a_file_leaves_no_lock_on_an_inner_server():
    async def main():
        async with empty_tree() as tree:
            node = Memory("n0000")
            for name in ("n000", "n00", "n0", "n"):
                node = Afr(name, [await tree.serve(node), await tree.serve(Memory(f"{name}1"))])
            await tree.open(node)
            await put(tree.vol, "/f")
            await anyio.sleep(20)
            assert [node.locks.held for node in tree.nodes.values() if isinstance(node, Memory)] == [0] * 5
            with anyio.fail_after(120):
                await put(tree.vol, "/f", "r+")

    run(main, seed=1)
