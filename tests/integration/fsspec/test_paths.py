"""The whole-file methods of path objects behave like an open file, and cost what those of a volume do."""

from contextlib import closing

import pytest
from upath import UPath

from tests.support.mirror_kinds import RECOMMENDED


@pytest.fixture
def top():
    path = UPath("volgraph:///", spec=RECOMMENDED.memory_volfile())
    with closing(path.fs):
        yield path


def test_small_file_is_written_and_read_without_an_open(top):
    with top.fs.volume.profile() as profile:
        assert ((top / "f").write_bytes(bytearray(b"data")), (top / "g").write_text("ä\n")) == (4, 2)
        assert ((top / "f").read_bytes(), (top / "g").read_text()) == (b"data", "ä\n")
    fops = profile.snapshot()["mirror"]
    assert fops["mknod"].calls == 2
    assert {"create", "open", "writev", "fsync"}.isdisjoint(fops)


@pytest.mark.parametrize("data", [b"new", b"large" * 100_000], ids=len)
def test_write_creates_parents_and_replaces_the_file_below_a_reader(top, data):
    path = top / "missing/f"
    path.write_bytes(b"old")
    with path.open("rb") as reader:
        assert path.write_bytes(data) == len(data)
        assert (reader.read(), path.read_bytes()) == (b"old", data)


def test_write_in_a_transaction_waits_for_the_commit(top):
    (top / "f").write_text("old")
    with top.fs.transaction:
        (top / "f").write_text("new")
        assert (top / "f").read_text() == "old"
    assert (top / "f").read_text() == "new"


def test_text_arguments_apply_and_bad_data_changes_nothing(top):
    path = top / "f"
    path.write_text("ä\n", "latin-1", newline="\r\n")
    with pytest.raises(UnicodeEncodeError):
        path.write_text("ä", "ascii")
    with pytest.raises(TypeError):
        path.write_bytes(3)
    assert (path.read_bytes(), path.read_text("latin-1")) == (b"\xe4\r\n", "ä\n")
