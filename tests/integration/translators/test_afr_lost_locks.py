"""A repair under the blame rules stops when a replica has returned without its lock."""

import errno
import shutil

import pytest

import volgraph
from tests.support.rules import blame_mirror
from volgraph.cli.main import main
from volgraph.graph import ChildDown, ChildUp, EntryLockCommand, Translator
from volgraph.translators import Posix, Unify


class Interrupting(Translator):
    """Takes its sibling down and up during each lookup that runs under an entry lock, while it is armed."""

    is_armed = False

    def lookup(self, call, loc):
        sibling = self.parents[0].children[0]
        if self.is_armed and sibling.is_locked:
            sibling.rise(ChildDown(sibling))
            sibling.rise(ChildUp(sibling))
        return self.child.lookup(call, loc)


class LockWatcher(Translator):
    is_locked = False

    def entrylk(self, *args):
        self.is_locked = all(each is not EntryLockCommand.UNLOCK for each in args)
        return self.child.entrylk(*args)


@pytest.fixture
def brick(tmp_path):
    def make(name):
        (tmp_path / name).mkdir(exist_ok=True)
        return Posix(name, directory=tmp_path / name)

    return make


def mirror(first, second):
    return blame_mirror(
        "mirror", [LockWatcher("first", [first]), Interrupting("second", [second])], self_heal_daemon=False
    )


def test_lookup_assigns_no_gfid_without_its_lock(brick, tmp_path):
    with volgraph.open_sync(top := mirror(brick("a"), brick("b"))) as volume:
        for name in "ab":
            (tmp_path / name / "f").write_text("data")
        top.children[1].is_armed = True
        with pytest.raises(OSError, match="lost its lock") as raised:
            volume.stat("/f")
        assert raised.value.errno == errno.ENOTCONN
    with volgraph.open_sync(mirror(brick("a"), brick("b"))) as volume:
        assert volume.read_text("/f") == "data"


@pytest.mark.nightly
def test_lost_file_is_not_recreated_without_its_lock(brick, tmp_path):
    def pool():
        return Unify("pool", [brick("a")], namespace=brick("names"))

    with volgraph.open_sync(mirror(pool(), brick("b"))) as volume:
        volume.write_text("/f", "data")
    shutil.rmtree(tmp_path / "a")
    volgraph.to_spec(pool()).save(tmp_path / "pool.vol")
    main(["accept", str(tmp_path / "pool.vol"), "a"])
    with volgraph.open_sync(top := mirror(pool(), brick("b"))) as volume:
        top.children[1].is_armed = True
        volume.heal()
        assert not (tmp_path / "a/f").exists()
    with volgraph.open_sync(mirror(pool(), brick("b"))) as volume:
        volume.heal()
        assert (tmp_path / "a/f").read_text() == "data"
