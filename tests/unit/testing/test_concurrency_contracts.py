"""The concurrency contracts detect missing locks and stale caches."""

from typing import Any

import pytest

from tests.support.kit.stale_cache import StaleCache
from volgraph import testing
from volgraph.graph import Translator, Written
from volgraph.testing.conformance.concurrency import together


class UnlockedBlocks(Translator):
    """Write whole blocks of 8 bytes, as a cipher does, and take no lock between reading and writing."""

    async def writev(self, call: Any, fd: Any, data: Any, offset: int, flags: int = 0) -> Written:
        before = offset % 8
        old = bytes((await self.child.readv(call, fd, 1000, offset - before)).data)
        new = old[:before] + bytes(data) + old[before + len(data) :]
        await self.child.writev(call, fd, new[: -(-(before + len(data)) // 8) * 8], offset - before, flags)
        return Written(len(data))


@pytest.mark.parametrize("backend", ["asyncio", "trio"])
@pytest.mark.parametrize(
    ("make", "broken"),
    [
        (UnlockedBlocks, "concurrent_adjacent_writes_are_all_stored"),
        (StaleCache, "read_after_write_is_fresh_despite_concurrent_reads"),
    ],
)
def test_concurrency_bug_violates_matching_contract(make: Any, broken: str, backend: str) -> None:
    chosen = [contract for contract in together.contracts if contract.title == broken]

    with pytest.raises(AssertionError, match=broken):
        testing.check_conformance(lambda child: make("tested", [child]), only=chosen, backend=backend)


def test_contracts_are_skipped_by_name_with_reason() -> None:
    skipped = {"concurrent_adjacent_writes_are_all_stored": "this cipher has one writer"}
    only = [
        contract
        for contract in together.contracts
        if "adjacent_writes" in contract.title or "partial_write" in contract.title
    ]

    summary = str(
        testing.check_conformance(lambda child: UnlockedBlocks("blocks", [child]), only=only, without=skipped)
    )

    assert summary == (
        "1 contract passed\nskipped concurrent_adjacent_writes_are_all_stored: this cipher has one writer"
    )
    with pytest.raises(
        ValueError, match="no contract 'concurrent_adjacent_writes'; the nearest is 'concurrent_adjacent_writes_are"
    ):
        testing.check_conformance(lambda child: child, without={"concurrent_adjacent_writes": "?"})
    with pytest.raises(TypeError, match="give a reason"):
        testing.check_conformance(lambda child: child, without=["concurrent_adjacent_writes"])  # type: ignore[arg-type]
