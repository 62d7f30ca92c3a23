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
        (UnlockedBlocks, "writes_side_by_side_at_once_are_all_kept"),
        (StaleCache, "who_reads_after_a_write_sees_it_whatever_was_read_meanwhile"),
    ],
)
def test_concurrency_bug_violates_matching_contract(make: Any, broken: str, backend: str) -> None:
    chosen = [contract for contract in together.contracts if contract.name == broken]

    with pytest.raises(AssertionError, match=broken):
        testing.check_conformance(lambda child: make("tested", [child]), only=chosen, backend=backend)


def test_contracts_are_skipped_by_name_with_reason() -> None:
    skipped = {"writes_side_by_side_at_once_are_all_kept": "this cipher has one writer"}
    only = [
        contract for contract in together.contracts if "writes_side" in contract.name or "read_whole" in str(contract)
    ]

    summary = str(
        testing.check_conformance(lambda child: UnlockedBlocks("blocks", [child]), only=only, without=skipped)
    )

    assert summary == (
        "1 contracts passed\nskipped writes_side_by_side_at_once_are_all_kept: this cipher has one writer"
    )
    with pytest.raises(ValueError, match="no contract 'writes_side_by_side'; the nearest is 'writes_side_by_side_at"):
        testing.check_conformance(lambda child: child, without={"writes_side_by_side": "?"})
    with pytest.raises(TypeError, match="give a reason"):
        testing.check_conformance(lambda child: child, without=["writes_side_by_side"])  # type: ignore[arg-type]
