"""Conformance of stacks in which several layers lock the same file."""

import tempfile
import zlib
from itertools import count, product

import attrs
import pytest

from tests.support.cases import soak
from tests.support.protocol.wired import wired
from tests.support.rules import blame_mirror
from volgraph.testing import check_conformance
from volgraph.testing.conformance.catalog import contracts
from volgraph.translators import Cipher, Distribute, Memory, Posix, Shard, Unify
from volgraph.translators.base import BlockTransform

ONE_ORDER = [attrs.evolve(each, orders=1) for each in contracts(brick=False) if not each.faults]
UNLINKED = [each for each in ONE_ORDER if each.title.startswith("unlinked_")]


class Padded(BlockTransform):
    block_size = 3000
    overhead = 4

    def encode(self, header, index, data):
        return data + zlib.crc32(data, 1).to_bytes(4)

    def decode(self, header, index, stored):
        return stored[:-4]


@pytest.fixture
def check_layers(tmp_path):
    """Check contracts on a stack such as "cipher/unify/memory", whose top layer comes first."""
    key, numbers = tmp_path / "key", count()
    key.touch(0o600)
    key.write_text("5a" * 32)
    layers = {
        "memory": lambda name, _: Memory(name),
        "posix": lambda name, _: Posix(name, directory=tempfile.mkdtemp(dir=tmp_path)),
        "afr": lambda name, child: blame_mirror(name, [child(), child()]),
        "unify": lambda name, child: Unify(name, [child(), child()], namespace=Memory(f"{name}-names")),
        "distribute": lambda name, child: Distribute(name, [child(), child()]),
        "shard": lambda name, child: Shard(name, [child()], shard_block_size=1024),
        "cipher": lambda name, child: Cipher(name, [child()], key_file=key),
        "padded": lambda name, child: Padded(name, [child()]),
        "server": lambda name, child: wired(child(), name),
    }

    def build(kind, *below):
        return layers[kind](f"{kind}{next(numbers)}", lambda: build(*below))

    return lambda stack, only: check_conformance(lambda top: top, brick=lambda: build(*stack.split("/")), only=only)


@pytest.mark.parametrize(
    "stack",
    [
        *map("/".join, product(["afr", "unify", "shard", "cipher", "server"], ["afr", "unify"], ["posix"])),
        *(f"{upper}/distribute/posix" for upper in ("unify", "shard", "cipher", "server")),
        *(f"cipher/{cluster}/server/memory" for cluster in ("afr", "unify", "distribute")),
        "shard/distribute/afr/memory",
        "distribute/unify/memory",
        "cipher/shard/memory",
    ],
)
def test_unlinked_file_stays_usable(stack, check_layers):
    check_layers(stack, UNLINKED)


@pytest.mark.parametrize(
    "stack",
    [
        "padded/cipher/padded/memory",
        soak("padded/padded/posix"),
        soak("cipher/server/padded/memory"),
        soak("padded/distribute/cipher/memory"),
        soak("cipher/afr/padded/memory"),
    ],
)
def test_nested_block_transforms_pass_conformance_suite(stack, check_layers):
    check_layers(stack, ONE_ORDER)
