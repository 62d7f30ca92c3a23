"""An ordinary user's disks with objects of other users and groups, such as root's `lost+found`."""

import logging
import os
import stat
from collections.abc import Iterator
from contextlib import redirect_stderr, redirect_stdout
from io import StringIO
from pathlib import Path

import pytest

from tests.support.storage.bricks import AS_ROOT
from tests.support.storage.unprivileged import USER, run_unprivileged, user_directory
from volgraph.cli.main import main

pytestmark = pytest.mark.skipif(not AS_ROOT, reason="only root can create another user's files")

FOREIGN_GROUP = 4242
MIRROR = "".join(f"volume {name}\n type storage/posix\n option directory {name}\nend-volume\n" for name in "ab")
MIRROR += "volume top\n type cluster/afr\n subvolumes a b\nend-volume\n"


@pytest.fixture(autouse=True)
def disks(monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    with user_directory() as directory:
        monkeypatch.chdir(directory)
        os.makedirs("a/d")
        os.mkdir("b")
        Path("a/d/f").write_text("text")
        for path in ("a", "a/d", "a/d/f", "b"):
            os.chown(path, USER.pw_uid, USER.pw_gid)
        for name in "ab":
            os.mkdir(f"{name}/lost+found", 0o700)
        yield


def run(*words: str) -> tuple[int, str]:
    """Run a command as the ordinary user, and return its exit code and output."""

    def work() -> str:
        with redirect_stdout(output := StringIO()), redirect_stderr(output):
            logging.getLogger("volgraph").addHandler(logging.StreamHandler(output))
            return f"{main(list(words))} {output.getvalue()}"

    code, _, output = run_unprivileged(work).partition(" ")
    return int(code), output


def test_unprivileged_adoption_preserves_foreign_group() -> None:
    for path in ("a/d", "a/d/f"):
        os.chown(path, -1, FOREIGN_GROUP)
        os.chmod(path, 0o2750)
    os.makedirs("p.namespace")
    os.chown("p.namespace", USER.pw_uid, USER.pw_gid)
    os.mkdir("p.namespace/lost+found", 0o700)
    for command in (["init", "--pool", "p.vol", "a", "b"], ["ls", "p.vol:/d"], ["heal", "p.vol"]):
        code, output = run(*command)
        assert code == 0, output
    assert [(st.st_gid, st.st_mode & 0o7777) for st in map(os.stat, ("a/d", "a/d/f"))] == [(FOREIGN_GROUP, 0o2750)] * 2
    assert not os.stat("p.namespace/d/f").st_mode & stat.S_ISGID


@pytest.mark.parametrize("on_both", [True, False])
def test_mirror_heals_despite_unreadable_lost_and_found(on_both: bool) -> None:
    Path("m.vol").write_text(MIRROR)
    if not on_both:
        os.rmdir("b/lost+found")
    for command in (["accept", "m.vol", "b"], ["ls", "-l", "m.vol:/"], ["scrub", "m.vol"]):
        code, output = run(*command)
        assert code == 0, output
    assert "lost+found" in output
    assert Path("b/d/f").read_text() == "text"
    assert (Path("a/lost+found").is_dir(), Path("b/lost+found").is_dir()) == (True, on_both)
    assert run("status", "m.vol")[1].startswith("healthy")


def test_unreadable_directory_is_reported_not_treated_as_missing() -> None:
    Path("m.vol").write_text(MIRROR)
    Path("a/d").rename("a/private")
    assert run("accept", "m.vol", "b")[0] == 0
    os.chown("a/private", 0, 0)
    os.chmod("a/private", 0o700)
    code, output = run("scrub", "m.vol")
    assert code == 1
    assert "a/private" in output
    assert "/proc/" not in output
    assert [Path(name, "private/f").read_text() for name in "ab"] == ["text", "text"]


@pytest.mark.parametrize("is_private", [False, True])
def test_init_fills_a_directory_that_root_owns_unless_that_exposes_files(is_private: bool) -> None:
    os.chmod("a", 0o700 if is_private else 0o755)
    os.chown("b", 0, 0)
    os.chmod("b", 0o777)
    code, output = run("init", "m.vol", "a", "b")
    if is_private:
        assert (code, os.path.exists("b/d")) == (1, False), output
        os.chown("b", USER.pw_uid, USER.pw_gid)
        code, output = run("init", "--resume", "m.vol")
    assert code == 0, output
    assert Path("b/d/f").read_text() == "text"
    assert stat.S_IMODE(os.stat("b").st_mode) == (0o700 if is_private else 0o777)
