"""On other systems, only the refusal of a posix brick turns a failed test into a skipped one."""

import pytest

from tests.support.other_systems import is_posix_refusal
from volgraph.fuse import require_fuse
from volgraph.graph import Graph, host
from volgraph.translators import Posix


@pytest.mark.anyio
async def test_only_posix_refusal_skips_a_test(tmp_path, monkeypatch):
    graph = Graph(Posix("brick", directory=tmp_path))
    monkeypatch.setattr(host, "IS_LINUX", False)
    with pytest.raises(OSError) as brick:
        async with graph:
            pass
    with pytest.raises(OSError) as mount:
        require_fuse()

    assert is_posix_refusal(brick.value)
    assert is_posix_refusal(ExceptionGroup("", [brick.value]))
    assert not is_posix_refusal(mount.value)
    assert not is_posix_refusal(OSError(*brick.value.args))
    assert not is_posix_refusal(ExceptionGroup("", [brick.value, AssertionError()]))
