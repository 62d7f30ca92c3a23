"""A disk is back with an old version of a long file. Short programs use the mirror; then the good disk is lost."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

from tests.support.scenarios.histories import away

SPEC = """
volume a
  type storage/posix
  option directory {folder}/a
end-volume
volume b
  type storage/posix
  option directory {folder}/b
end-volume
volume mirror
  type cluster/afr
  subvolumes a b
end-volume
"""
PROGRAM = """
import sys, time, volgraph
with volgraph.open_sync(sys.argv[1]) as vol:
    vol.listdir("/")
    time.sleep(0.1)
"""
OLD, NEW = b"old " * 10_000_000, b"new " * 10_000_000


def test_they_leave_the_old_version_whole(tmp_path: Path, a: Path, b: Path) -> None:
    (tmp_path / "film").write_bytes(OLD)
    (tmp_path / "m.vol").write_text(SPEC.format(folder=tmp_path))

    def python(*arguments: str) -> bytes:
        return subprocess.run([sys.executable, *arguments], cwd=tmp_path, check=True, capture_output=True).stdout

    python("-m", "volgraph", "cp", "film", "m.vol:/")
    with away(b):
        (tmp_path / "film").write_bytes(NEW)
        python("-m", "volgraph", "cp", "film", "m.vol:/")
    python("-m", "volgraph", "ls", "m.vol")
    python("-c", PROGRAM, "m.vol")
    with away(a):
        python("-m", "volgraph", "heal", "--forget", "a", "--anyway", "m.vol")
        assert python("-m", "volgraph", "cat", "m.vol:/film") == OLD
