"""The conformance suite on the fastest brick. `tests/properties/conformance` runs it on the other stacks."""

import pytest

from volgraph.testing import check_conformance
from volgraph.translators import Memory


@pytest.mark.slow
@pytest.mark.parametrize("backend", ["asyncio", "trio"])
def test_memory_brick_keeps_every_contract(backend):
    check_conformance(brick=lambda: Memory("brick"), backend=backend)
