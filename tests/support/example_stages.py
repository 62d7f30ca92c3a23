"""How much of `check_translator` runs for an example: the contracts in CI, and all stages in `make nightly`.

All stages take a quarter of a minute. CI runs them for the README's example.
"""

import pytest

from tests.support.cases import nightly
from volgraph.testing import _options


@pytest.fixture(params=["contracts", nightly("", id="all-stages")])
def example_stages(request, monkeypatch):
    """Select the stages in this process. Return the option that does so for a pytest of its own."""
    monkeypatch.setattr(_options, "replay", request.param)
    return f"--volgraph-replay={request.param}"
