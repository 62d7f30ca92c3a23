"""The data of every release still opens.

In each test a release writes, from the git history and in processes of its own. It has stopped before the current code
opens its data. Stored keys and paths are spelled out, so that they do not follow a change of the source.
"""

import pytest


@pytest.fixture
def release(releases, version):
    return releases(version)
