"""`volgraph demo --offsite`: an encrypted off-site copy undoes the loss of both disks, and then of all files.

The demo runs the same commands as a user would. Each `ok` line is a real check; the exit status is 1 if any fails.
"""

import errno
import json
import os
import shlex
import shutil
import sys
from importlib.util import find_spec
from pathlib import Path
from typing import Any

import anyio

from volgraph.graph.extras import install_hint
from volgraph.translators.common.encryption import new_key_file

from ..common import UsageError
from ..restore import time_text
from .mirror import Verdicts, say, step, temporary_workdir

FILES = 40
LINES_SHOWN = 8

ABOUT = """\
The directories `a` and `b` stand for two disks of a mirror. `far` stands for a disk in another building; in its place
the spec could name a server or an S3 bucket. The disks stay plain, and the copy is encrypted.
Everything happens in a temporary directory. Each line that says `ok` has been checked."""

BRICK = "volume {0}\n  type storage/posix\n  option directory {0}\nend-volume\n"
MIRROR = "volume mirror\n  type cluster/afr\n  subvolumes a b\nend-volume\n"
FOLLOW = """\
volume offsite
  type features/follow
  option target far
  option key-file key
  subvolumes mirror
end-volume
"""


async def demo_offsite() -> int:
    """Run the demo in a temporary directory, which is removed afterwards. Return the exit status."""
    if find_spec("cryptography") is None:
        raise UsageError("demo --offsite needs the package cryptography", install_hint("cryptography"))
    with temporary_workdir() as workdir:
        return await Demo(workdir).run()


class Demo:
    def __init__(self, workdir: Path) -> None:
        self._workdir = workdir
        self._verdicts = Verdicts()

    async def run(self) -> int:
        say(ABOUT)
        await self._write()
        await self._send()
        await self._lose_both_disks()
        await self._restore()
        before = time_text((await self._states())[-1]["time"])
        await self._destroy_all_files()
        await self._restore_earlier_state(before)
        return self._verdicts.conclude("`volgraph explain follow`")

    # --- the scenes ---------------------------------------------------------------------------------------------------

    async def _write(self) -> None:
        step(f"Copy {FILES} files into the mirror: the writer does not wait for the target")
        for name in ("a", "b", "far", "letters/drafts"):
            (self._workdir / name).mkdir(parents=True)
        for number in range(FILES):
            letter = self._workdir / f"letters/letter-{number}.txt"
            letter.write_bytes(b"Dear reader, " + os.urandom(25_000).hex().encode())
            letter.chmod(0o600 if number % 2 else 0o644)
        (self._workdir / "letters/latest").symlink_to("letter-0.txt")
        (self._workdir / "key").touch(0o600)
        (self._workdir / "key").write_bytes(new_key_file())
        (self._workdir / "home.vol").write_text("".join(map(BRICK.format, ("a", "b", "far"))) + MIRROR + FOLLOW)
        for line in FOLLOW.splitlines():
            say(f"     {line}")
        await self._volgraph("cp", "-r", "letters", "home.vol:/")
        await self._volgraph("status", "home.vol")
        await self._check_lag("status counts them as lag", in_sync=False)

    async def _send(self) -> None:
        step("Send the changes; `keep`, `mount` and `serve` would do that continuously")
        await self._volgraph("heal", "home.vol")
        await self._volgraph("status", "home.vol")
        await self._check_lag("the copy is in sync", in_sync=True)
        stored = [path for path in (self._workdir / "far").rglob("*") if path.is_file()]
        leaks = [path.name for path in stored if "letter" in path.name or b"Dear reader" in path.read_bytes()]
        self._verdicts.check("the target shows no name and no text", leaks if stored else ["it is empty"])

    async def _lose_both_disks(self) -> None:
        step("Both disks are destroyed, and replaced with empty ones")
        for name in ("a", "b"):
            shutil.rmtree(self._workdir / name)
            (self._workdir / name).mkdir()
        await self._volgraph("init", "--new-disk", "home.vol")
        before = _tree(self._workdir / "far/.volgraph")
        await self._volgraph("heal", "home.vol", fails=True)
        self._compare("the empty volume has changed nothing there", before, _tree(self._workdir / "far/.volgraph"))

    async def _restore(self) -> None:
        step("Restore everything, with only the spec and the key")
        await self._volgraph("restore", "home.vol")
        self._check_disks()
        await self._volgraph("heal", "home.vol", shown=False)
        await self._check_lag("the copy follows the new disks", in_sync=True)

    async def _destroy_all_files(self) -> None:
        step("Ransomware overwrites every file and then deletes everything; the copy follows")
        (self._workdir / "junk/letters").mkdir(parents=True)
        for number in range(FILES):
            (self._workdir / f"junk/letters/letter-{number}.txt").write_bytes(os.urandom(100))
        await self._volgraph("cp", "-r", "junk/letters", "home.vol:/")
        await self._volgraph("heal", "home.vol", shown=False)
        await self._check_state("the copy's present state has only junk", size=FILES * 100)
        await self._volgraph("rm", "-r", "home.vol:/letters")
        await self._volgraph("heal", "home.vol", shown=False)
        await self._check_state("the copy's present state is empty", size=0)

    async def _restore_earlier_state(self, time: str) -> None:
        step("Restore the state from before; the target keeps seven days of history")
        await self._volgraph("restore", "--list", "home.vol")
        await self._volgraph("restore", "--as-of", time, "home.vol")
        self._check_disks()

    # --- helpers ------------------------------------------------------------------------------------------------------

    async def _run(self, *words: str) -> tuple[int, str]:
        ran = await anyio.run_process([sys.executable, "-m", "volgraph", *words], cwd=self._workdir, check=False)
        return ran.returncode, (ran.stdout or ran.stderr).decode(errors="replace")

    async def _volgraph(self, *words: str, shown: bool = True, fails: bool = False) -> None:
        """Run a volgraph command and show its output."""
        say(f"   $ volgraph {shlex.join(words)}")
        status, output = await self._run(*words)
        lines = [line for line in output.splitlines() if line]
        if shown:
            for line in lines if len(lines) <= LINES_SHOWN else [*lines[:3], "...", lines[-1]]:
                say(f"     {line}")
        if bool(status) is not fails:
            self._verdicts.check(f"volgraph {words[0]} {'fails' if fails else 'succeeds'}", lines or ["it does not"])

    async def _check_lag(self, claim: str, in_sync: bool) -> None:
        status, output = await self._run("status", "--format", "json", "home.vol")
        lag = {} if status else json.loads(output)["lag"]
        self._verdicts.check(claim, [] if lag and lag["in_sync"] is in_sync is (not lag["bytes"]) else [str(lag)])

    async def _states(self) -> Any:
        status, output = await self._run("restore", "--list", "--format", "json", "home.vol")
        if status:
            raise OSError(errno.EIO, output.strip())
        return json.loads(output)

    async def _check_state(self, claim: str, size: int) -> None:
        state = (await self._states())[-1]
        self._verdicts.check(claim, [] if (state["bytes"], state["pending"]) == (size, 0) else [str(state)])

    def _check_disks(self) -> None:
        for name in ("a", "b"):
            claim = f"{name} has every file, mode, time, symlink and empty directory"
            self._compare(claim, _tree(self._workdir / "letters"), _tree(self._workdir / name / "letters"))

    def _compare(self, claim: str, expected: dict[str, object], found: dict[str, object]) -> None:
        self._verdicts.check(
            claim, sorted(name for name in {*expected, *found} if expected.get(name) != found.get(name))
        )


def _tree(top: Path) -> dict[str, object]:
    """Return the mode, the mtime in seconds and the contents of everything below a directory."""
    found = dict[str, object]()
    for path in top.rglob("*"):
        contents = os.readlink(path) if path.is_symlink() else path.read_bytes() if path.is_file() else None
        found[str(path.relative_to(top))] = path.lstat().st_mode, int(path.lstat().st_mtime), contents
    return found
