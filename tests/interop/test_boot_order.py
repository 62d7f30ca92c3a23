"""The two servers of a plain pair restart in either order, below a mount and SQLite."""

import json
import shlex
import subprocess
import sys

import pytest

from tests.support.commands import command
from tests.support.gluster.mounts import mounted, prepare_workdir
from tests.support.scenarios.serving import ServerProcess, mirror_of
from tests.support.waiting import wait_until

pytestmark = pytest.mark.usefixtures("on_tmpfs")

APPLICATION = """
import os, sqlite3, sys
db = sqlite3.connect(sys.argv[1], isolation_level=None)
db.execute("pragma journal_mode=wal")
db.execute("create table if not exists t(who)")
db.execute("insert into t values(?)", (sys.argv[2],))
print(*(who for (who,) in db.execute("select who from t")), flush=True)
os._exit(0) if sys.argv[2] == "killed" else db.close()
"""


def commit(mount, who):
    """Return all rows after the commit, or none if it has failed."""
    argv = [sys.executable, "-c", APPLICATION, mount.path / "db", who]
    return subprocess.run(argv, capture_output=True, text=True).stdout.split()


def status(workdir):
    return json.loads(command("status", "--format", "json", "mirror.vol", cwd=workdir).stdout)


def codes(workdir):
    return {finding["code"] for finding in status(workdir)["findings"]}


@pytest.fixture
def pair(tmp_path):
    prepare_workdir(tmp_path)
    with ServerProcess.brick(tmp_path / "a") as a, ServerProcess.brick(tmp_path / "b") as b:
        yield a, b, mirror_of(a, b)


def test_no_commit_is_lost_when_the_stale_server_starts_first(tmp_path, pair):
    a, b, spec = pair
    with mounted(tmp_path, spec=spec) as mount:
        assert commit(mount, "both")
        b.stop()
        assert commit(mount, "killed")
    a.stop()
    b.start()

    assert "waiting-for-peer" in codes(tmp_path)
    assert command("rm", "mirror.vol:/db", cwd=tmp_path).returncode

    a.start()
    with mounted(tmp_path, spec=spec) as mount:
        assert commit(mount, "again") == ["both", "killed", "again"]


@pytest.mark.soak
def test_printed_command_resumes_a_mount_and_the_other_replica_is_quarantined(tmp_path, pair):
    a, b, spec = pair
    with mounted(tmp_path, spec=spec) as mount:
        assert commit(mount, "both")
        b.stop()
        assert commit(mount, "killed")
        a.stop()
        b.start()
        assert not commit(mount, "refused")
        (line,) = [each["line"] for each in status(tmp_path)["commands"] if "accept" in each["line"]]

        assert command(*shlex.split(line)[1:], cwd=tmp_path).returncode == 0
        wait_until(lambda: commit(mount, "alone"))
    a.start()
    command("heal", "mirror.vol", cwd=tmp_path)

    assert "overruled" in codes(tmp_path)
    assert b"killed" in b"".join(path.read_bytes() for path in (tmp_path / "a").glob("db*"))
