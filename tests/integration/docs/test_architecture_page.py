"""A `put` on a plain pair sends the fops that docs/architecture.md lists."""

import re

import pytest

import volgraph
from tests.support.architecture import section
from volgraph.graph import FOPS
from volgraph.translators import Afr, Posix


def column(heading, index):
    cells = [line.split("|")[index + 1] for line in section(heading).splitlines() if line.startswith("|")]
    return re.findall(r"`(\w+)`", "".join(cells))


def record_fops(monkeypatch, node):
    """Return the list that the node's fops are added to. A translator in between would disable its fast paths."""
    sent = []

    def recording(name, real):
        return lambda *args, **kwargs: (sent.append(name), real(*args, **kwargs))[1]

    for name in FOPS:
        monkeypatch.setattr(node, name, recording(name, getattr(node, name)))
    return sent


@pytest.mark.anyio
async def test_put_on_a_pair_sends_the_listed_fops(tmp_path, monkeypatch):
    for name in "ab":
        (tmp_path / name).mkdir()
    a, b = (Posix(name, directory=tmp_path / name) for name in "ab")
    mirror = Afr("mirror", [a, b])
    async with volgraph.open(mirror) as vol:
        await vol.put("/f", b"old")
        await vol.heal()
        to_mirror, to_brick = record_fops(monkeypatch, mirror), record_fops(monkeypatch, a)
        await vol.put("/f", b"new")

        assert to_mirror == column("From the call to fops", 0)
        assert set(column("On each disk", 1)) <= set(to_brick)
