"""Rescuing files from a replica that ran out of space, after the other replica is lost."""

import errno
import os

import pytest

import volgraph
from tests.support.mirror_kinds import PAIR
from volgraph.cli.cp import mirrors_above
from volgraph.cli.main import main
from volgraph.graph import ROOT_GFID
from volgraph.translators import Posix


@pytest.fixture
def spec(tmp_path):
    """A pair under the blame rules. A strict one refuses a write that a replica has no space for."""
    PAIR.make_directories(tmp_path)
    (tmp_path / "mirror.vol").write_text(PAIR.disk_volfile())
    return str(tmp_path / "mirror.vol")


def test_cp_from_one_replica_warns_about_partial_file(spec, tmp_path, monkeypatch, capsys):
    def full(*args):
        raise OSError(errno.ENOSPC, "full")

    with volgraph.open_sync(spec) as vol:
        vol.write_bytes("/whole", b"whole")
        with vol.open("/video", "wb") as file:
            file.write(b"first")
            with monkeypatch.context() as patch:
                patch.setattr(vol.graph.node("b"), "writev", full)
                file.write(b"second")
                (tmp_path / "a").rename(tmp_path / "away")
    assert main(["cp", f"{spec}:/video", str(tmp_path / "video")]) == 1
    (refusal,) = (line for line in capsys.readouterr().err.splitlines() if f"{spec}:/video" in line)
    assert refusal.count("is partial") == 1
    assert refusal.endswith("(from mirror)")

    assert main(["cp", "-r", "--copy", "b", f"{spec}:/", str(tmp_path / "saved")]) == 1

    warning, hint = capsys.readouterr().err.splitlines()
    assert f"{spec}:/video: b may have only a part of this file" in warning
    assert hint.startswith("hint: ")
    assert sorted(os.listdir(tmp_path / "saved")) == ["video", "whole"]


def test_cp_from_one_replica_warns_if_partial_flag_is_unreadable(spec, tmp_path, monkeypatch):
    lookup = Posix.lookup
    with volgraph.open_sync(spec) as vol:
        vol.write_bytes("/f", b"data")
        key = mirrors_above(vol.graph, "b")[0].partial_file_key()

    def failing(self, call, loc):
        if [*(call.xdata or ())] == [key] and loc.gfid != ROOT_GFID:
            raise OSError(errno.EIO, "the disk")
        return lookup(self, call, loc)

    monkeypatch.setattr(Posix, "lookup", failing)

    assert main(["cp", "-r", "--copy", "b", f"{spec}:/", str(tmp_path / "saved")]) == 1
    assert (tmp_path / "saved/f").read_bytes() == b"data"
