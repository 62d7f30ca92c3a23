"""The testing kit's checks on path stores, the trash, the buffers and a brick with a worker thread."""

import os
from pathlib import Path

import pytest

from tests.support.cases import nightly, soak
from tests.support.storage.buckets import Bucket, BucketBrick
from volgraph import testing
from volgraph.testing.conformance.catalog import contracts
from volgraph.translators import Cipher, Posix, ReadAhead, Trash, WriteBehind


def test_path_store_conforms():
    testing.check_conformance(brick=lambda: BucketBrick("bucket", bucket=Bucket()))


@pytest.mark.parametrize("examples", [nightly(2), soak(100)])
def test_path_store_is_safe_in_a_mirror(examples):
    testing.check_in_mirror(brick=lambda: BucketBrick("bucket", bucket=Bucket(), cache_size=0), examples=examples)


@pytest.mark.nightly
def test_uncached_path_store_matches_a_directory():
    testing.check_against_directory(brick=lambda: BucketBrick("bucket", cache_size=0), examples=10)


@pytest.mark.nightly
def test_trash_is_safe_above_a_mirror():
    testing.check_in_mirror(lambda child: Trash("trash", [child]), positions=["above"], examples=2)


@pytest.mark.nightly
@pytest.mark.parametrize("cls", [WriteBehind, ReadAhead])
def test_buffer_is_safe_in_and_above_a_mirror(cls):
    testing.check_in_mirror(lambda child: cls("node", [child], active=True), examples=2)


def test_buffers_are_safe_above_trash_cipher_and_mirror(tmp_path):
    key = tmp_path / "key"
    key.write_text("11" * 32)

    def stack(child):
        trash = Trash("trash", [Cipher("cipher", [child], key_file=str(key))])
        ahead = ReadAhead("ahead", [trash], active=True, window=1 << 20)
        return WriteBehind("behind", [ahead], active=True, window=1 << 20)

    testing.check_in_mirror(stack, positions=["above"], examples=1)


@pytest.mark.parametrize(("backend", "mode"), [("asyncio", "xattr"), nightly("trio", "sidecar")])
def test_brick_with_worker_thread_passes_conformance_suite(tmp_path: Path, backend: str, mode: str) -> None:
    numbers = iter(range(1000))

    def brick() -> Posix:
        path = tmp_path / str(next(numbers))
        path.mkdir()
        return Posix("brick", directory=str(path), metadata=mode if os.geteuid() == 0 else "sidecar", io_mode="worker")

    testing.check_conformance(brick=brick, backend=backend, only=contracts())
