"""A file of a mounted volume is reachable through the mount, the spec and a brick. A copy between them truncates it."""

import errno
import os
import shutil
import subprocess
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path

import fsspec
import pytest

from tests.support import commands
from tests.support.cases import soak_except
from tests.support.gluster.mounts import (
    MIRROR,
    STACKS,
    Mounted,
    afr_volume,
    bricks,
    mounted,
    served,
    stack_mounted,
)
from tests.support.gluster.volfiles import volume
from tests.support.waiting import wait_until

ITSELF = "Cannot be copied onto or into itself"


@pytest.fixture(scope="module")
def mount(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Mounted]:
    with mounted(tmp_path_factory.mktemp("onto")) as running:
        yield running


def cp(*words: str | Path) -> subprocess.CompletedProcess[str]:
    return commands.command("cp", *map(str, words))


@pytest.mark.parametrize("size", [20, 3 << 20])
@pytest.mark.parametrize("direction", ["in", "out", "one replica"])
def test_cp_refuses_same_file_through_mount_and_spec(mount: Mounted, direction: str, size: int) -> None:
    file, data = mount.path / "photo", os.urandom(size)
    file.write_bytes(data)
    words = {
        "in": [file, f"{mount.spec}:/"],
        "out": [f"{mount.spec}:/photo", mount.path],
        "one replica": ["--copy", "b", f"{mount.spec}:/photo", mount.path],
    }
    done = cp(*words[direction])
    assert (done.returncode, ITSELF in done.stderr) == (1, True), done.stderr
    assert [(mount.workdir / copy / "photo").read_bytes() for copy in "ab"] == [data, data]


def test_cp_from_mount_overwrites_different_file(mount: Mounted) -> None:
    (mount.path / "one").write_bytes(b"one")
    (mount.path / "two").write_bytes(b"two")
    assert cp(mount.path / "one", f"{mount.spec}:/two").returncode == 0
    assert (mount.workdir / "a/two").read_bytes() == b"one"


def test_cp_refuses_directory_into_itself_through_mount(mount: Mounted) -> None:
    (mount.path / "tree").mkdir()
    done = cp("-r", mount.path / "tree", f"{mount.spec}:/tree/inside")
    assert (done.returncode, ITSELF in done.stderr) == (1, True), done.stderr
    assert os.listdir(mount.path / "tree/inside") == []


def test_fsspec_refuses_same_file_through_mount_and_spec(mount: Mounted) -> None:
    file, data = mount.path / "table", os.urandom(3 << 20)
    file.write_bytes(data)
    fs = fsspec.filesystem("volgraph", spec=str(mount.spec))
    try:
        for copy in (lambda: fs.put(str(file), "/table"), lambda: fs.get("/table", str(file))):
            with pytest.raises(OSError, match=ITSELF) as refusal:
                copy()
            assert refusal.value.errno == errno.EINVAL
    finally:
        fs.close()
    assert file.read_bytes() == data


def shell(mount: Mounted, command: str) -> int:
    return subprocess.run(command, shell=True, cwd=mount.workdir, timeout=60).returncode


@pytest.mark.parametrize(
    "command", ["cp a/d/x mnt/d/x", "cp -a b/d mnt", "dd if=a/d/x of=mnt/d/x", "cat <b/d/x >mnt/d/x"]
)
def test_mount_refuses_copy_from_own_brick(mount: Mounted, command: str) -> None:
    assert shell(mount, "mkdir -p mnt/d && printf data >mnt/d/x") == 0
    assert shell(mount, command) != 0
    assert [(mount.workdir / each / "d/x").read_bytes() for each in ("a", "b", "mnt")] == [b"data"] * 3
    assert "/d/x" in (mount.workdir / "log").read_text()


@pytest.mark.parametrize(
    ("command", "expected"),
    [
        pytest.param("echo new >x && cp x mnt/x", b"new\n", id="namesake outside the bricks"),
        pytest.param("echo new >mnt/y && cp a/y mnt/x", b"new\n", id="another file of the brick"),
        pytest.param("{ read line; echo $line$line >mnt/x; } <a/x", b"oldold\n", id="source already read"),
        pytest.param(": >mnt/x && cp a/x mnt/x", b"", id="empty file"),
        pytest.param("cp -f a/x mnt/x", b"old\n", id="cp -f replaces the file"),
    ],
)
def test_mount_allows_harmless_overwrite(mount: Mounted, command: str, expected: bytes) -> None:
    assert shell(mount, f"echo old >mnt/x && {command}") == 0
    assert [(mount.workdir / each / "x").read_bytes() for each in "ab"] == [expected] * 2


def test_mount_allows_copy_from_quarantined_brick(tmp_path: Path) -> None:
    with mounted(tmp_path) as first:
        (first.path / "x").write_bytes(b"old")
    shutil.rmtree(tmp_path / "b")
    (tmp_path / "b").mkdir()
    (tmp_path / "b/x").write_bytes(b"rescued")
    with mounted(tmp_path) as second:
        assert shell(second, "cp b/x mnt/x") == 0
        assert (second.path / "x").read_bytes() == b"rescued"


# --- every kind of volume ---------------------------------------------------------------------------------------------

POOL = bricks("ab") + volume("pool", "cluster/unify", {"namespace": "b", "scheduler": "rr"}, "a")
KINDS = (*STACKS, "sidecars", "a pool", "servers", "a served mirror")


@pytest.fixture(
    scope="module", params=soak_except(KINDS, ci=["servers", "a served mirror", "recommended disks", "a pool"])
)
def stack(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Mounted]:
    kind, workdir = request.param, tmp_path_factory.mktemp("stack")
    with ExitStack() as exits:
        spec = POOL
        if kind == "servers":
            spec = exits.enter_context(served(workdir, "ab")) + afr_volume("mirror", "ab")
        elif kind == "a served mirror":
            spec = exits.enter_context(served(workdir, "m", lambda _: bricks("ab") + afr_volume("m", "ba")))
        elif kind == "sidecars":
            spec = MIRROR.replace("storage/posix\n", "storage/posix\n  option metadata sidecar\n")
        mount = exits.enter_context(stack_mounted(kind, workdir) if kind in STACKS else mounted(workdir, spec=spec))
        for number in range(len(COMMANDS + UNSEEN)):  # in advance, because a case may leave brick a waiting for a heal
            (mount.path / f"known{number}").mkdir()
            (mount.path / f"filled{number}").mkdir()
            (mount.path / f"filled{number}/x").write_bytes(b"data")
        (mount.path / "busy").mkdir()
        yield mount


COMMANDS = [
    "cp $B/$D/x mnt/$D/x",
    "cp -r $B/$D mnt/",
    "cp -r --remove-destination $B/$D mnt/",
    "install $B/$D/x mnt/$D/",
    "mv $B/$D/x mnt/$D/x",
    "mv $B/$D/ mnt/",
    "cd $B/$D && mv x ../../mnt/$D",
    "ln -s $B $D && mv $D/$D/x mnt/$D/",
]
UNSEEN = ["cat $B/$D/x >mnt/$D/x", "ln -s /bin/mv $D && ./$D $B/$D/x mnt/$D/", "ln -s /bin/mv $D && ./$D $B/$D mnt/"]
"""The commands that the mount cannot recognize."""


def assert_survives(stack: Mounted, name: str) -> None:
    """Assert that the file that contains its directory's name is in that directory, or gets set aside.

    A strict mirror parks a removed directory, and only its next sweep sets the file aside.
    """
    places = f"[a-d]/{name} a/.glusterfs/volgraph.rescued.1 a/.glusterfs/volgraph.set-aside"
    wait_until(lambda: shell(stack, f"grep -rqsx {name} {places}") == 0, "a copy of the file")


@pytest.mark.parametrize("command", COMMANDS)
def test_known_file_is_not_copied_or_moved_onto_itself(stack: Mounted, command: str) -> None:
    name = f"filled{COMMANDS.index(command)}"
    brick = next(each for each in "ac" if (stack.workdir / each / name / "x").exists())
    assert shell(stack, f"B={brick} D={name}; {command}") != 0
    assert [(stack.workdir / each / name / "x").read_bytes() for each in (brick, "mnt")] == [b"data"] * 2


@pytest.mark.parametrize("directory", ["new", "known"])
@pytest.mark.parametrize("command", COMMANDS + UNSEEN)
def test_file_added_to_brick_survives_copy_or_move_onto_itself(stack: Mounted, command: str, directory: str) -> None:
    name = f"{directory}{(COMMANDS + UNSEEN).index(command)}"
    assert shell(stack, f"mkdir -p a/{name} && printf {name} >a/{name}/x") == 0
    shell(stack, f"B=a D={name}; {command}")
    assert_survives(stack, name)


def test_mv_from_elsewhere_replaces_file(stack: Mounted) -> None:
    assert shell(stack, "echo old >mnt/moved && echo new >plain/moved && mv plain/moved mnt/") == 0
    assert (stack.path / "moved").read_text() == "new\n"


def test_file_added_to_busy_directory_survives_redirection(stack: Mounted) -> None:
    """After some creates in a directory, the mount sends the next one without a lookup."""
    assert shell(stack, "printf busy >a/busy/x") == 0
    shell(stack, ": >mnt/busy/1; : >mnt/busy/2; : >mnt/busy/3; cat a/busy/x >mnt/busy/x")
    assert_survives(stack, "busy")
