"""A replica returns with a stale large file. Short-lived clients use the mirror, and then the source is lost."""

import subprocess
import sys
from pathlib import Path

from tests.support.commands import command, command_process
from tests.support.mirrors import mirror_volfile
from tests.support.scenarios.disk_mirrors import unmounted

PROGRAM = """
import sys, time, volgraph
with volgraph.open_sync(sys.argv[1]) as vol:
    vol.listdir("/")
    time.sleep(0.1)
"""
OLD, NEW = b"old " * 10_000_000, b"new " * 10_000_000


def test_short_lived_clients_leave_no_half_healed_file(tmp_path: Path, a: Path, b: Path) -> None:
    (tmp_path / "film").write_bytes(OLD)
    (tmp_path / "film").chmod(0o1644)  # so that its copy is overwritten in place
    (tmp_path / "m.vol").write_text(mirror_volfile(a, b))
    assert command("cp", "film", "m.vol:/", cwd=tmp_path).returncode == 0
    with unmounted(b):
        (tmp_path / "film").write_bytes(NEW)
        assert command("cp", "film", "m.vol:/", cwd=tmp_path).returncode == 0
    assert command_process("ls", "m.vol", cwd=tmp_path).returncode == 0
    subprocess.run([sys.executable, "-c", PROGRAM, "m.vol"], cwd=tmp_path, check=True)
    with unmounted(a):
        assert command("forget", "--anyway", "m.vol", "a", cwd=tmp_path).returncode == 0
        assert command("cat", "m.vol:/film", cwd=tmp_path).stdout.encode() == OLD
