"""The conformance suite over every brick, over the layers that hand everything on, and over clusters."""

from collections.abc import Callable
from pathlib import Path

import pytest

from tests.turns import by_turns
from volgraph.graph import Translator
from volgraph.testing.contracts.conformance import contracts
from volgraph.testing.contracts.contract import Contract
from volgraph.translators import (
    Afr,
    DelayGen,
    Distribute,
    ErrorGen,
    Index,
    Locks,
    Memory,
    PassThrough,
    Posix,
    ReadOnly,
    Shard,
    Trace,
    Unify,
    Utime,
)

pytestmark = pytest.mark.anyio

BRICKS: dict[str, Callable[[Path], Translator]] = {
    "memory": lambda _: Memory("brick"),
    "posix-xattr": lambda folder: Posix("brick", directory=str(folder), metadata="xattr"),
    "posix-sidecar": lambda folder: Posix("brick", directory=str(folder), metadata="sidecar"),
}
LAYERS: dict[str, Callable[[Path], Translator]] = {
    "layers-over-memory": lambda _: PassThrough("p", [Trace("t", [Locks("l", [Index("i", [Memory("brick")])])])]),
    "faults-that-never-come-over-memory": lambda _: ErrorGen(
        "e", [DelayGen("d", [ReadOnly("r", [Memory("brick")], read_only=False)], delay_percentage=0)], failure=0
    ),
    "every-fop-late-over-memory": lambda _: DelayGen("d", [Memory("brick")], delay_percentage=100, delay_duration=0),
    "layers-over-posix": lambda folder: Trace("t", [Locks("l", [Index("i", [Posix("brick", directory=str(folder))])])]),
    "cut-into-small-blocks-over-memory": lambda _: Shard("s", [Memory("brick")], shard_block_size=1024),
    "cut-into-blocks-over-posix": lambda folder: Shard("s", [Posix("brick", directory=str(folder))]),
    "times-of-this-client-over-posix": lambda folder: Utime("u", [Posix("brick", directory=str(folder))]),
}


@pytest.mark.parametrize("brick", BRICKS)
@pytest.mark.parametrize("contract", contracts(), ids=str)
async def test_a_brick_keeps_every_contract(contract: Contract, brick: str, tmp_path: Path) -> None:
    await contract.prove(BRICKS[brick](tmp_path))


@pytest.mark.parametrize(("contract", "stack"), by_turns(contracts(), list(LAYERS)), ids=str)
async def test_layers_keep_every_contract(contract: Contract, stack: str, tmp_path: Path) -> None:
    await contract.prove(LAYERS[stack](tmp_path))


CLUSTERS: dict[str, Callable[[], Translator]] = {
    "two-copies": lambda: Afr("mirror", [Memory("a"), Memory("b")]),
    "three-copies": lambda: Afr("mirror", [Memory("a"), Memory("b"), Memory("c")]),
    "blocks-over-three-copies": lambda: Shard("s", [CLUSTERS["three-copies"]()], shard_block_size=1024),
    "two-copies-and-a-stand-in": lambda: Afr("mirror", [Memory("a"), Memory("b"), Memory("c")], replicate="*:2"),
    "binary-tree": lambda: Afr("top", [mirror("l"), mirror("r")]),
    "distribute": lambda: Distribute("all", [Memory("a"), Memory("b"), Memory("c")]),
    "distribute-over-mirrors": lambda: Distribute("all", [mirror("l"), mirror("r")]),
    "unify": lambda: Unify("all", [Memory("a"), Memory("b")], namespace=Memory("names")),
    "unify-over-mirrors": lambda: Unify("all", [mirror("l"), mirror("r")], namespace=mirror("names")),
}


def mirror(name: str) -> Translator:
    return Afr(name, [Memory(f"{name}{side}") for side in "ab"])


@pytest.mark.parametrize("stack", CLUSTERS)
@pytest.mark.parametrize("contract", contracts(brick=False), ids=str)
async def test_a_cluster_keeps_every_contract_of_clusters(contract: Contract, stack: str) -> None:
    await contract.prove(CLUSTERS[stack]())
