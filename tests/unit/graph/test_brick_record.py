"""The file in which a saved spec records the directories that have been its bricks."""

import errno
import os
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from volgraph.graph.runtime import brick_record, local_files
from volgraph.graph.runtime.brick_record import BrickRecord

pytestmark = pytest.mark.linux


@pytest.fixture
def spec(tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "state"))
    (tmp_path / "etc").mkdir()
    (tmp_path / "etc/m.vol").touch()
    return tmp_path / "etc/m.vol"


def test_stored_format(spec):
    record = BrickRecord(spec)
    record.add(str(spec.parent / "a"))
    record.add("/mnt/b\udcff\n")
    lines = b"volgraph brick record 1", b"brick a", b"brick %b/a" % bytes(spec.parent), b"brick /mnt/b\xff\\n", b""
    assert (spec.parent / ".m.vol.bricks").read_bytes() == b"\n".join(lines)
    others = "/mnt/b\udcff\\n", "/mnt/c"
    assert [BrickRecord(spec).may_have(each) for each in ("/mnt/b\udcff\n", *others)] == [True, False, False]


def test_record_moves_with_its_spec_and_relative_bricks(spec, tmp_path):
    BrickRecord(spec).add(str(spec.parent / "a"))
    moved = spec.parent.rename(tmp_path / "moved")
    assert BrickRecord(moved / "m.vol").may_have(str(moved / "a"))


def test_record_moves_with_its_spec_away_from_absolute_bricks(spec, tmp_path):
    BrickRecord(spec).add(str(spec.parent / "a"))
    moved = spec.parent.rename(tmp_path / "moved")
    assert BrickRecord(moved / "m.vol").may_have(str(spec.parent / "a"))


def test_symlink_to_a_spec_shares_its_record(spec, tmp_path):
    BrickRecord(spec).add("/mnt/a")
    (tmp_path / "current.vol").symlink_to(spec)
    assert BrickRecord.of(str(tmp_path / "current.vol"), str(spec.parent)).may_have("/mnt/a")


def test_addition_keeps_the_bricks_of_another_process(spec):
    first, second = BrickRecord(spec), BrickRecord(spec)
    first.add("/mnt/a")
    second.add("/mnt/b")
    assert all(map(BrickRecord(spec).may_have, ("/mnt/a", "/mnt/b")))


def test_oldest_directories_are_dropped(spec, monkeypatch):
    monkeypatch.setattr(brick_record, "DIRECTORIES_MAX", 2)
    for name in "abc":
        BrickRecord(spec).add(f"/mnt/{name}")
    assert [BrickRecord(spec).may_have(f"/mnt/{name}") for name in "abc"] == [False, True, True]


@pytest.mark.parametrize(
    "text", ["", "volgraph brick record 2\n", "volgraph brick record 1\nbrick /m", "volgraph brick record 1\nx\n"]
)
def test_unknown_record_covers_every_directory_and_is_not_overwritten(spec, text):
    (path := spec.parent / ".m.vol.bricks").write_text(text)
    record = BrickRecord(spec)
    record.add("/mnt/a")
    assert (record.may_have("/mnt/other"), path.read_text()) == (True, text)


def test_fifo_in_place_of_the_record_does_not_block(spec):
    os.mkfifo(spec.parent / ".m.vol.bricks")
    assert BrickRecord(spec).may_have("/mnt/a")


@pytest.fixture
def read_only(spec, monkeypatch):
    def replace_file(path, contents, real=local_files.replace_file):
        if path.parent == spec.parent:
            raise OSError(errno.EROFS, "read-only")
        real(path, contents)

    monkeypatch.setattr(local_files, "replace_file", replace_file)


@pytest.mark.parametrize(("first", "second"), [("etc/m.vol", "link.vol"), ("link.vol", "etc/m.vol")])
def test_symlink_to_a_read_only_spec_shares_its_record(spec, read_only, tmp_path, first, second):
    (tmp_path / "link.vol").symlink_to(spec)
    BrickRecord(tmp_path / first).add("/mnt/a")
    assert BrickRecord(tmp_path / second).may_have("/mnt/a")


def test_symlink_keeps_its_record_for_another_version_of_a_read_only_spec(spec, read_only, tmp_path):
    (link := tmp_path / "link.vol").symlink_to(spec)
    BrickRecord(link).add("/mnt/a")
    link.unlink()
    link.symlink_to(spec.rename(spec.with_name("next.vol")))
    assert BrickRecord(link).may_have("/mnt/a")


def test_read_only_directory_moves_the_record_to_the_state_directory(spec, read_only, tmp_path):
    BrickRecord(spec).add("/mnt/a")
    assert (os.listdir(spec.parent), len(os.listdir(tmp_path / "state/volgraph/specs"))) == (["m.vol"], 1)
    assert BrickRecord(spec).may_have("/mnt/a")


@pytest.mark.parametrize("is_read_only", [False, True])
def test_concurrent_additions_are_all_recorded(spec, request, is_read_only):
    if is_read_only:
        request.getfixturevalue("read_only")
    bricks = [f"/mnt/{number}" for number in range(8)]
    with ThreadPoolExecutor(len(bricks)) as pool:
        list(pool.map(BrickRecord.add, [BrickRecord(spec) for _ in bricks], bricks))
    assert list(filter(BrickRecord(spec).may_have, bricks)) == bricks


def test_finish_keeps_the_bricks_of_another_process(spec):
    record = BrickRecord(spec)
    record.reset(is_unfinished=True)
    BrickRecord(spec).add("/mnt/a")
    record.finish()
    assert (BrickRecord(spec).may_have("/mnt/a"), BrickRecord(spec).is_unfinished) == (True, False)


def test_directory_that_stays_locked_moves_the_record_to_the_state_directory(spec, monkeypatch):
    monkeypatch.setattr(local_files, "LOCK_SECONDS", 0)
    with local_files.lock_directory(spec.parent):
        BrickRecord(spec).add("/mnt/a")
    assert (os.listdir(spec.parent), BrickRecord(spec).may_have("/mnt/a")) == (["m.vol"], True)


def test_record_is_not_written_into_a_brick(spec):
    bricks = [str(spec.parent)]
    BrickRecord(spec, bricks).add(bricks[0])
    assert (os.listdir(spec.parent), BrickRecord(spec, bricks).may_have(bricks[0])) == (["m.vol"], True)


def test_temporary_spec_of_an_install_script_has_no_record(spec):
    temporary = Path(spec.parent, ".formatting.m.a.vol")
    temporary.touch()
    assert BrickRecord.of(str(temporary), str(spec.parent)) is None
