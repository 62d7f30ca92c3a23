"""Path objects: whole-file methods cost what those of a volume do, and copies and moves lose no file."""

import errno
import shutil
from contextlib import ExitStack, closing

import pytest
from upath import UPath

from tests.support.mirror_kinds import RECOMMENDED
from volgraph import to_spec
from volgraph.translators import Posix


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


# --- copies and moves -------------------------------------------------------------------------------------------------


@pytest.fixture
def volumes(tmp_path):
    """The roots of two volumes. Each has a file `f` with its own name, and a brick in `tmp_path` with that name."""
    with ExitStack() as stack:
        roots = []
        for name in ("one", "two"):
            (tmp_path / name).mkdir()
            to_spec(Posix("brick", directory=tmp_path / name)).save(spec := tmp_path / f"{name}.vol")
            roots.append(root := UPath(f"volgraph://{spec}:/"))
            stack.enter_context(closing(root.fs))
            (root / "f").write_text(name)
        yield roots


@pytest.mark.parametrize("method", ["copy", "move"])
def test_copy_between_a_volume_and_its_brick_is_refused(volumes, tmp_path, method):
    inside, on_brick = volumes[0] / "f", tmp_path / "one/f"
    for source, target in ((inside, on_brick), (inside, str(on_brick)), (on_brick, inside), (UPath(on_brick), inside)):
        with pytest.raises(OSError) as caught:
            getattr(source, method)(target)
        assert (caught.value.errno, inside.read_text()) == (errno.EINVAL, "one")


def test_move_to_another_path_of_the_same_file_keeps_it(top):
    (top / "d/f").write_text("data")
    top.fs.symlink("/d", "/link")
    (top / "d/f").move(top / "link/f")
    assert (top / "d/f").read_text() == "data"


def test_move_to_the_same_file_through_another_spec_is_refused(volumes, tmp_path):
    same = UPath(f"volgraph://{shutil.copy(tmp_path / 'one.vol', tmp_path / 'same.vol')}:/f")
    with closing(same.fs), pytest.raises(OSError) as caught:
        (volumes[0] / "f").move(same)
    assert (caught.value.errno, (volumes[0] / "f").read_text()) == (errno.EINVAL, "one")


def test_move_in_a_transaction_does_not_drop_a_deferred_write(top):
    (top / "d/old").write_text("old")
    with top.fs.transaction:
        (top / "d/new").write_text("new")
        with pytest.raises(OSError) as caught:
            (top / "d").move(top / "e")
    assert (caught.value.errno, top.fs.find("/")) == (errno.EOPNOTSUPP, ["/d/new", "/d/old"])


@pytest.mark.parametrize("spelling", [UPath, str])
@pytest.mark.parametrize("method", ["rename", "replace"])
def test_rename_to_another_volume_is_refused(volumes, method, spelling):
    one, two = volumes
    (one / "g").write_text("moved")
    with pytest.raises(OSError) as caught:
        getattr(one / "g", method)(spelling(two / "f"))
    assert caught.value.errno == errno.EXDEV
    assert [path.read_text() for path in (one / "f", one / "g", two / "f")] == ["one", "moved", "two"]


@pytest.mark.parametrize("spelling", [UPath, str])
def test_move_to_another_volume_leaves_the_other_files_of_its_own(volumes, spelling):
    one, two = volumes
    (one / "g").write_text("moved")
    assert (one / "g").move(spelling(two / "f")) == two / "f"
    assert ((one / "f").read_text(), (one / "g").exists(), (two / "f").read_text()) == ("one", False, "moved")


def test_copy_into_a_url_reaches_its_volume(volumes):
    one, two = volumes
    (one / "f").copy_into(str(two))
    assert (two / "f").read_text() == "one"


def test_rename_takes_no_pattern_and_no_relative_target(top):
    top.fs.pipe({"/d/a": b"a", "/b": b"b"})
    with pytest.raises(FileNotFoundError):
        (top / "d/*").rename(top / "b")
    with pytest.raises(ValueError, match="must be absolute"):
        (top / "d/a").rename("b")
    assert (top / "d/a").rename("/c") == top / "c"
    assert top.fs.cat("/*", on_error="omit") == {"/b": b"b", "/c": b"a"}


def test_file_moves_out_of_a_volume_and_back(volumes, tmp_path):
    (volumes[0] / "f").move(tmp_path / "local")
    (tmp_path / "local").move(volumes[0] / "g")
    assert (volumes[0].fs.cat("/*"), (tmp_path / "local").exists()) == ({"/g": b"one"}, False)


@pytest.mark.parametrize("method", ["rename", "replace", "move"])
def test_file_is_not_renamed_into_a_directory(top, method):
    top.fs.pipe({"/f": b"moved", "/d/f": b"kept"})
    with pytest.raises(IsADirectoryError):
        getattr(top / "f", method)(top / "d")
    assert top.fs.cat(["/f", "/d/f"]) == {"/f": b"moved", "/d/f": b"kept"}


@pytest.mark.parametrize("spelling", [UPath, str])
@pytest.mark.parametrize("url", ["file:///f", "memory:///f"])
def test_rename_to_another_protocol_is_refused(volumes, url, spelling):
    one = volumes[0]
    (one / "g").write_text("moved")
    with pytest.raises(OSError) as caught:
        (one / "g").rename(spelling(url))
    assert (caught.value.errno, one.fs.cat("/*")) == (errno.EXDEV, {"/f": b"one", "/g": b"moved"})


@pytest.mark.parametrize("moved", ["d", "d/f"])
def test_move_out_of_a_transaction_does_not_drop_a_deferred_write(volumes, moved):
    one, two = volumes
    one.fs.pipe("/d/f", b"old")
    with one.fs.transaction:
        (one / "d/f").write_text("new")
        with pytest.raises(OSError) as caught:
            (one / moved).move(two / "moved")
    assert (caught.value.errno, (one / "d/f").read_text(), two.fs.find("/")) == (errno.EOPNOTSUPP, "new", ["/f"])


def test_move_into_a_transaction_is_refused_since_a_rollback_would_lose_it(volumes):
    one, two = volumes
    with pytest.raises(OSError) as caught, two.fs.transaction:
        (one / "f").move(two / "moved")
    assert (caught.value.errno, (one / "f").read_text(), two.fs.find("/")) == (errno.EOPNOTSUPP, "one", ["/f"])
