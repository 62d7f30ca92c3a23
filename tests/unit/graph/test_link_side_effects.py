"""A spec can be linked and checked on any machine: there is no disk access before the graph starts."""

from typing import Any

import pytest

from volgraph.graph import Graph, link
from volgraph.graph.runtime.syscalls import Disk
from volgraph.translators import Afr, Posix
from volgraph.volspec import parse

SPEC = """\
volume a
  type storage/posix
  option directory /srv/a
end-volume
volume b
  type storage/posix
  option directory /srv/b
  option io-mode worker
end-volume
volume mirror
  type cluster/afr
  subvolumes a b
end-volume
"""


@pytest.fixture
def no_disk(monkeypatch: pytest.MonkeyPatch) -> None:
    def touched(*args: Any, **kwargs: Any) -> None:
        raise AssertionError(f"the disk was touched: {args}")

    for name in dir(Disk):
        if not name.startswith("_"):
            monkeypatch.setattr(Disk, name, touched)


@pytest.mark.usefixtures("no_disk")
def test_linking_spec_does_not_access_disk() -> None:
    assert [node.name for node in link(parse(SPEC)).nodes] == ["a", "b", "mirror"]


@pytest.mark.usefixtures("no_disk")
def test_constructing_graph_does_not_access_disk() -> None:
    Graph(Afr("mirror", [Posix("a", directory="/srv/a"), Posix("b", directory="/srv/b")]))
