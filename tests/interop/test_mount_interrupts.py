"""Ctrl-C on a command stops the job that a mount's process runs for it, and the mount stays usable."""

import os
import signal
import sys
from contextlib import contextmanager
from pathlib import Path

import pytest

import volgraph
from tests.support.cases import nightly
from tests.support.forked.process import forked_command, start_python
from tests.support.gluster.mounts import require_fuse
from tests.support.waiting import HANG_SECONDS, wait_until

pytestmark = pytest.mark.usefixtures("on_tmpfs")

FILES, DATA = 400, b"x" * 20_000
MIRROR = "type cluster/afr\n option self-heal-daemon off"
POOL = "type cluster/unify\n option namespace n\n option scheduler switch\n option switch.case *:{}"


def write_spec(top, microseconds=0):
    text = ""
    for name in "ab" if top == MIRROR else "abn":
        os.makedirs(name, exist_ok=True)
        text += f"volume {name}-disk\n type storage/posix\n option directory {name}\nend-volume\n"
        text += f"volume {name}\n type debug/delay-gen\n option delay-percentage {100 if microseconds else 0}\n"
        text += f" option delay-duration {microseconds}\n option enable write\n subvolumes {name}-disk\nend-volume\n"
    Path("v.vol").write_text(f"{text}volume top\n {top}\n subvolumes a b\nend-volume\n")


@contextmanager
def until_sigint(*words):
    with start_python([sys.executable, "-m", "volgraph", *words]) as process:
        try:
            yield process
        finally:
            process.send_signal(signal.SIGINT)
            process.wait(HANG_SECONDS)


def copied():
    return sum(path.stat().st_size > 0 for path in Path("b/d").iterdir())


@pytest.mark.parametrize("line", ["heal v.vol", *map(nightly, ["scrub v.vol", "balance v.vol", "drain v.vol a"])])
def test_sigint_stops_job_running_in_mount_process(line, tmp_path, monkeypatch):
    require_fuse()
    monkeypatch.chdir(tmp_path)
    top = MIRROR if line.startswith(("heal", "scrub")) else POOL
    write_spec(top.format("a"))
    with volgraph.open_sync("v.vol") as vol:
        vol.mkdir("/d")
    os.rename("b", "offline")
    with volgraph.open_sync("v.vol") as vol:
        for number in range(FILES):
            vol.write_bytes(f"/d/{number}", DATA)
    os.rename("offline", "b")
    write_spec(top.format("b"), microseconds=1_000_000)
    os.mkdir("mnt")
    with until_sigint("mount", "v.vol", "mnt") as mount:
        wait_until(lambda: os.path.ismount("mnt"))
        with until_sigint(*line.split()) as job:
            wait_until(lambda: copied() or job.poll() is not None)
        assert job.returncode in (130, -signal.SIGINT)

        def is_idle():
            before = copied()
            for text in "xyz":  # a running job would copy more files meanwhile
                Path("mnt/first").write_text(text)
            return copied() == before

        wait_until(is_idle)
        assert copied() < FILES
        assert Path("mnt/d/0").read_bytes() == DATA
        assert not forked_command("status", "mnt").stdout.startswith("healing")
    assert mount.returncode == 0
