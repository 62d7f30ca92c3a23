"""A restarted mount replaces its own dead mount, and nothing else."""

import errno
import os
import shlex
import shutil
import signal
import subprocess
import sys
from contextlib import ExitStack

import pytest

import volgraph as library
from tests.support.forked.process import start_python
from tests.support.gluster.mounts import (
    RECOMMENDED,
    TIMEOUT_SECONDS,
    VOLGRAPH,
    abort,
    errno_of,
    prepare_workdir,
    require_fuse,
    served,
)
from tests.support.status import printed_commands
from volgraph.cli.main import main
from volgraph.fuse import mountpoint
from volgraph.graph import Graph
from volgraph.translators import Memory

NOBODY = ("setpriv", "--reuid=65534", "--regid=65534", "--clear-groups")
READS_PYTHON = ("--inh-caps=+dac_read_search", "--ambient-caps=+dac_read_search")


@pytest.fixture
def place(public_path):
    require_fuse()
    directory = prepare_workdir(public_path, RECOMMENDED) / "mnt"
    yield directory
    for _ in stacked(directory):
        abort(directory)


@pytest.fixture
def start(place):
    """A function that mounts mirror.vol in a process without a terminal."""

    def started(*options, program=VOLGRAPH):
        command = [*program, "mount", *options, place.parent / "mirror.vol", place]
        process = start_python(command, stdout=subprocess.PIPE, text=True, start_new_session=True)
        stack.enter_context(process)
        stack.callback(process.kill)
        assert "is mounted" in process.stdout.readline()
        return process

    with ExitStack() as stack:
        yield started


def stacked(place):
    return [point for point in mountpoint.mount_points() if point.directory == str(place)]


def mount_and_die(place):
    source = str(place.parent / "mirror.vol")
    os.close(mountpoint.mount_or_replace(Graph(Memory("m")), str(place), source, set(), allow_other=False))


def kill(process):
    process.kill()
    process.wait()


def test_killed_mount_with_cached_attributes_is_replaced_and_a_stop_leaves_nothing(place, start):
    first = start("--cache", "600")
    (place / "f").write_text("kept")
    place.stat()
    kill(first)

    second = start()
    assert (place / "f").read_text() == "kept"

    second.terminate()
    assert (second.wait(TIMEOUT_SECONDS), stacked(place), os.listdir(place)) == (0, [], [])


def test_restarts_never_expose_the_directory_or_pile_up(place, monkeypatch):
    mount_and_die(place)
    call, depths = mountpoint._call, []
    monkeypatch.setattr(mountpoint, "_call", lambda *args: (call(*args), depths.append(len(stacked(place)))))

    for _ in range(10):
        mount_and_die(place)

    assert set(depths) == {1, 2}
    assert (main(["unmount", str(place)]), stacked(place)) == (0, [])


@pytest.mark.anyio
@pytest.mark.parametrize("anyio_backend", ["asyncio"])
async def test_dead_mount_stays_if_the_new_one_fails(place):
    spec = place.parent / "mirror.vol"
    mount_and_die(place)
    dead = stacked(place)

    with pytest.raises(KeyError):
        async with library.open(spec, label=str(spec)) as vol, vol.mounted(place):
            raise KeyError

    assert stacked(place) == dead


def test_mount_that_is_down_or_frozen_is_kept_and_so_is_a_dead_one_without_servers(place, start, monkeypatch):
    spec = place.parent / "mirror.vol"
    with served(place.parent, "a") as client:
        spec.write_text(client)
        process = start("--cache", "0")
    before = stacked(place)
    assert errno_of(os.stat, place) == errno.ENOTCONN
    assert errno_of(mount_and_die, place) == errno.EBUSY

    process.send_signal(signal.SIGSTOP)
    monkeypatch.setattr(mountpoint, "PROBE_SECONDS", 0.1)
    assert errno_of(mount_and_die, place) == errno.EBUSY

    kill(process)
    assert subprocess.run([*VOLGRAPH, "mount", "--wait", "0.2", spec, place], timeout=TIMEOUT_SECONDS).returncode == 1
    assert stacked(place) == before


def test_dead_mount_of_another_file_system_is_kept(place, monkeypatch):
    with monkeypatch.context() as patch:
        patch.setattr(mountpoint, "TYPE", "fuse.other")
        mount_and_die(place)

    assert errno_of(mount_and_die, place)
    assert [point.type for point in stacked(place)] == ["fuse.other"]


def test_file_system_below_the_dead_mounts_is_kept(place):
    subprocess.run(["mount", "-t", "tmpfs", "none", place], check=True)
    for _ in range(3):
        mount_and_die(place)

    assert main(["unmount", str(place)]) == 0
    assert [point.type for point in stacked(place)] == ["tmpfs"]


CRASHES_ON_MKNOD = """
import sys
from volgraph.cli.main import main
from volgraph.fuse.entry_ops import Names

async def fails():
    raise KeyError("planted")

async def mknod(self, *args):
    self.session.graph.tasks.start_daemon(fails())
    return 1

Names.mknod = mknod
sys.exit(main(sys.argv[1:]))
"""


def test_crash_leaves_a_dead_mount_which_is_kept_while_it_contains_another(place, start):
    process = start(program=(sys.executable, "-c", CRASHES_ON_MKNOD))
    (place / "inside").mkdir()
    subprocess.run(["mount", "-t", "tmpfs", "none", place / "inside"], check=True)

    errno_of(os.mkfifo, place / "crash")

    assert process.wait(TIMEOUT_SECONDS) == 1
    assert errno_of(os.mkdir, place / "d") == errno.ENOTCONN
    assert errno_of(mount_and_die, place) == errno.EBUSY


@pytest.mark.skipif(shutil.which("fusermount3") is None, reason="NOT RUN: fusermount3 (apt install fuse3)")
def test_ordinary_user_replaces_a_dead_mount_unless_mounting_fails(place, start):
    if not os.stat("/dev/fuse").st_mode & 0o002:
        pytest.skip("NOT RUN: a mount by an ordinary user, as /dev/fuse is closed to them here")
    base, program = place.parent, (*NOBODY, *READS_PYTHON, "env", "HOME=/", *VOLGRAPH)
    for path in (base, *base.iterdir()):
        os.chown(path, 65534, 65534)
    kill(start(program=program))
    dead = stacked(place)

    (base / "fusermount3").write_text(f'#!/bin/sh\n[ "$1" = -u ] && exec {shutil.which("fusermount3")} "$@"\n')
    (base / "fusermount3").chmod(0o755)
    failing = {**os.environ, "PATH": f"{base}:{os.environ['PATH']}"}
    failed = subprocess.run([*program, "mount", base / "mirror.vol", place], env=failing, timeout=TIMEOUT_SECONDS)
    assert (failed.returncode, stacked(place)) == (1, dead)

    start(program=program)
    subprocess.run([*NOBODY, "touch", place / "f"], check=True)
    assert (len(stacked(place)), (base / "a/f").exists()) == (1, True)


def test_unmount_names_a_bind_mount_in_another_namespace(place, start):
    start()
    bound = place.parent / "plain"
    # The private copies of concurrent tests' mounts would keep those from ending.
    drop_copies = 'findmnt -lno TARGET | grep /tmp/ | grep -vx "$2" | xargs -rd "\\n" umount -lci'
    script = f'mount --bind "$1" "$2"; umount "$1"; {drop_copies}; echo; exec cat'
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "stderr": subprocess.STDOUT, "text": True}
    with subprocess.Popen(["unshare", "--mount", "sh", "-c", script, "sh", place, bound], **pipes) as container:
        assert "\n" in container.stdout
        with subprocess.Popen([*VOLGRAPH, "unmount", place], **pipes) as command:
            hint = f"umount -N {container.pid} {bound}"
            assert any(hint in printed_commands(line) for line in command.stdout)
            subprocess.run(shlex.split(hint), check=True)
            assert command.wait(TIMEOUT_SECONDS) == 0
