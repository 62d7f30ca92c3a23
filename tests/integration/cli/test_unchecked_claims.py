"""`lost` and `scrub` do not report a clean result for what they have not checked."""

from pathlib import Path

import pytest

from volgraph.cli.main import main


@pytest.fixture(autouse=True)
def pool(tmp_path, monkeypatch, capfd):
    monkeypatch.chdir(tmp_path)
    Path("a").mkdir()
    Path("a/photo").write_text("data")
    assert main(["init", "--pool", "pool.vol", "a", "b"]) == 0
    capfd.readouterr()


def test_lost_refuses_a_mistyped_path_and_accepts_a_lost_file(capfd):
    assert main(["lost", "pool.vol:/photos"]) == 1
    assert "0 lost" not in capfd.readouterr().out
    Path("a").rename("failed")
    Path("a").mkdir()
    main(["accept", "pool.vol", "a"])
    capfd.readouterr()
    assert main(["lost", "pool.vol:/photo"]) == 0
    assert "1 lost" in capfd.readouterr().out


def test_scrub_warns_only_if_there_is_no_mirror(capfd):
    assert main(["scrub", "pool.vol"]) == 0
    assert "not checked for bit rot" in capfd.readouterr().err
    assert main(["init", "mirror.vol", "c", "d"]) == main(["scrub", "mirror.vol"]) == 0
    assert "bit rot" not in capfd.readouterr().err


@pytest.mark.parametrize("rules", [[], ["--glusterfs-rules"]], ids=["strict", "blame"])
def test_scrub_fails_while_a_replica_is_offline(rules, capfd):
    assert main(["init", *rules, "mirror.vol", "c", "d", "e"]) == 0
    assert main(["cp", "a/photo", "mirror.vol:/photo"]) == 0
    Path("e").rename("unplugged")
    assert main(["heal", "mirror.vol"]) == 0
    capfd.readouterr()
    assert main(["scrub", "mirror.vol"]) == 1
    assert "replica e is offline" in capfd.readouterr().out
    Path("unplugged").rename("e")
    assert main(["scrub", "mirror.vol"]) == 0
