"""The conformance suite on a posix brick, in an unprivileged process."""

import tempfile
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from tests.support.cases import nightly_except, soak
from tests.support.protocol.wired import wired
from tests.support.storage.unprivileged import IN_MEMORY, run_unprivileged, user_directory
from volgraph.graph import Translator
from volgraph.testing import check_conformance
from volgraph.testing.conformance.catalog import contracts
from volgraph.testing.conformance.harness import Contract
from volgraph.translators import Index, Locks, Memory, Posix, Trace

type RecordProperty = Callable[[str, object], None]


def brick(directory: Path, **options: Any) -> Posix:
    return Posix("brick", directory=tempfile.mkdtemp(dir=directory), **options)


ON_DISK = ("posix", "asyncio")
"""The one case that runs on a disk. The others use tmpfs if possible, because each contract opens and syncs a brick."""

STACKS: dict[str, Callable[[Path], Translator]] = {
    "posix": lambda directory: brick(directory),
    "posix-sidecar": lambda directory: brick(directory, metadata="sidecar"),
    "posix-with-threads": lambda directory: brick(directory, io_mode="worker"),
    "layers-over-posix": lambda directory: Trace("t", [Locks("l", [Index("i", [brick(directory)])])]),
    "posix-over-the-wire": lambda directory: wired(brick(directory)),
}


def preload_modules(stack: Callable[[Path], Translator], directory: Path, backend: str) -> None:
    """Import the modules that the unprivileged process needs and may be unable to read."""
    check_conformance(lambda child: child, brick=lambda: stack(directory), backend=backend, only=contracts()[:3])
    with pytest.raises(AssertionError):
        check_conformance(
            lambda child: child, brick=lambda: Memory("m"), backend=backend, only=[Contract(always_fails)]
        )


async def always_fails(bench: object) -> None:
    raise AssertionError


@pytest.mark.parametrize("backend", ["asyncio", soak("trio")])
@pytest.mark.parametrize("stack", nightly_except(STACKS, ci=["posix"]))
def test_unprivileged_brick_passes_every_contract(stack: str, backend: str, record_property: RecordProperty) -> None:
    with user_directory(None if (stack, backend) == ON_DISK else IN_MEMORY) as directory:
        preload_modules(STACKS[stack], directory, backend)

        def work() -> str:
            check_conformance(lambda child: child, brick=lambda: STACKS[stack](directory), backend=backend)
            return f"{len(contracts())} contracts"

        summary = run_unprivileged(work)

    record_property("conformance as an ordinary user", f"{stack}, {backend}: {summary}")


def test_contract_violation_in_child_process_fails_the_test() -> None:
    with user_directory() as directory:
        preload_modules(STACKS["posix"], directory, "asyncio")

        def work() -> str:
            check_conformance(lambda child: child, brick=lambda: brick(directory), only=[Contract(always_fails)])
            return "kept"

        with pytest.raises(AssertionError, match="1 of 1 contracts are violated"):
            run_unprivileged(work)
