"""The conformance suite over every brick, over the layers that hand everything on, and over clusters."""

import tempfile
from collections.abc import Callable
from itertools import product

import pytest

from tests.support.cases import soak, soak_except
from tests.support.mirrors import memory_mirror
from volgraph.graph import Translator
from volgraph.testing import check
from volgraph.testing.conformance.catalog import contracts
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

BRICKS: dict[str, Callable[[str], Translator]] = {
    "memory": lambda _: Memory("brick"),
    "posix-xattr": lambda folder: Posix("brick", directory=folder, metadata="xattr"),
    "posix-sidecar": lambda folder: Posix("brick", directory=folder, metadata="sidecar"),
}
LAYERS: dict[str, Callable[[str], Translator]] = {
    "layers-over-memory": lambda _: PassThrough("p", [Trace("t", [Locks("l", [Index("i", [Memory("brick")])])])]),
    "faults-that-never-come-over-memory": lambda _: ErrorGen(
        "e", [DelayGen("d", [ReadOnly("r", [Memory("brick")], read_only=False)], delay_percentage=0)], failure=0
    ),
    "every-fop-late-over-memory": lambda _: DelayGen("d", [Memory("brick")], delay_percentage=100, delay_duration=0),
    "layers-over-posix": lambda folder: Trace("t", [Locks("l", [Index("i", [Posix("brick", directory=folder)])])]),
    "cut-into-small-blocks-over-memory": lambda _: Shard("s", [Memory("brick")], shard_block_size=1024),
    "cut-into-blocks-over-posix": lambda folder: Shard("s", [Posix("brick", directory=folder)]),
    "times-of-this-client-over-posix": lambda folder: Utime("u", [Posix("brick", directory=folder)]),
}


def pair(name):
    return memory_mirror([f"{name}a", f"{name}b"], name)


CLUSTERS: dict[str, Callable[[], Translator]] = {
    "two-copies": lambda: Afr("mirror", [Memory("a"), Memory("b")]),
    "three-copies": lambda: Afr("mirror", [Memory("a"), Memory("b"), Memory("c")]),
    "blocks-over-three-copies": lambda: Shard("s", [CLUSTERS["three-copies"]()], shard_block_size=1024),
    "two-copies-and-a-stand-in": lambda: Afr("mirror", [Memory("a"), Memory("b"), Memory("c")], replicate="*:2"),
    "binary-tree": lambda: Afr("top", [pair("l"), pair("r")]),
    "distribute": lambda: Distribute("all", [Memory("a"), Memory("b"), Memory("c")]),
    "distribute-over-mirrors": lambda: Distribute("all", [pair("l"), pair("r")]),
    "unify": lambda: Unify("all", [Memory("a"), Memory("b")], namespace=Memory("names")),
    "unify-over-mirrors": lambda: Unify(
        "all",
        [pair("l"), pair("r")],
        namespace=pair("names"),
    ),
}


@pytest.mark.parametrize("backend", ["asyncio", "trio"])
@pytest.mark.parametrize("brick", BRICKS)
def test_a_brick_keeps_every_contract(brick, backend, tmp_path):
    check(lambda child: child, brick=lambda: BRICKS[brick](tempfile.mkdtemp(dir=tmp_path)), backend=backend)


@pytest.mark.parametrize("backend", ["asyncio", soak("trio")])
@pytest.mark.parametrize("stack", LAYERS)
def test_layers_keep_every_contract(stack, backend, tmp_path):
    check(lambda child: child, brick=lambda: LAYERS[stack](tempfile.mkdtemp(dir=tmp_path)), backend=backend)


@pytest.mark.parametrize(
    ("stack", "backend"),
    soak_except(
        product(CLUSTERS, ["asyncio", "trio"]),
        ci=[*product(CLUSTERS, ["asyncio"]), *product(["two-copies", "distribute", "unify"], ["trio"])],
    ),
)
def test_a_cluster_keeps_every_contract_of_clusters(stack, backend):
    check(lambda child: child, brick=CLUSTERS[stack], backend=backend, only=contracts(brick=False))
