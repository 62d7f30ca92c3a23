"""`volgraph demo --unify`: three disks as one tree.

One disk already has files. Another goes offline, comes back, and is drained while a client writes. Finally all pictures
move to a mirror. The demo runs the same commands as a user would. Each `ok` line is a real check; the exit status is 1
if any fails.
"""

import os
import shutil
import sys
from collections.abc import Sequence
from pathlib import Path

import anyio

from volgraph.opening import open
from volgraph.volspec import parse

from .mirror import NAMES_SHOWN, Verdicts, say, step, temporary_workdir

FILES = 60
PICTURES = 12
DISKS = ("a", "b", "c")

ABOUT = """\
Three directories stand for three disks, `a`, `b` and `c`. A unify shows their files as one tree. Each file is on one
disk, and can be read there without volgraph. A fourth directory, `names`, holds the namespace.
Everything happens in a temporary directory. Each line that says `ok` has been checked."""

MIRROR = """\
volume pictures
  type cluster/afr
  subvolumes d e
end-volume
"""


def spec(disks: Sequence[str], children: Sequence[str], *options: str) -> str:
    bricks = "".join(
        f"volume {name}\n  type storage/posix\n  option directory {name}\nend-volume\n" for name in (*disks, "names")
    )
    mirror = MIRROR if "pictures" in children else ""
    more = "".join(f"  option {each}\n" for each in options)
    joined = f"  option namespace names\n{more}  subvolumes {' '.join(children)}\n"
    return f"{bricks}{mirror}volume pool\n  type cluster/unify\n{joined}end-volume\n"


async def demo_unify() -> int:
    """Run the demo in a temporary directory, which is removed afterwards. Return the exit status."""
    with temporary_workdir() as workdir:
        return await Demo(workdir).run()


class Demo:
    def __init__(self, workdir: Path) -> None:
        self._workdir = workdir
        self._verdicts = Verdicts()
        self._files: dict[str, bytes] = {}
        """The expected contents of the pool."""

    async def run(self) -> int:
        say(ABOUT)
        await self._adopt()
        await self._spread()
        await self._lose_a_disk()
        await self._drain()
        await self._pictures()
        return self._verdicts.conclude("`volgraph explain unify`")

    # --- the scenes --------------------------------------------------------------------------------------------------

    async def _adopt(self) -> None:
        step("Disk c already has films: adopt them into the namespace")
        for name in (*DISKS, "names", "c/films"):
            (self._workdir / name).mkdir()
        for number in range(3):
            self._files[f"films/{number}.mkv"] = data = os.urandom(50_000)
            (self._workdir / f"c/films/{number}.mkv").write_bytes(data)
        self._write_spec(spec(DISKS, DISKS))
        await self._volgraph("adopt", "pool.vol")
        await self._volgraph("ls", "pool.vol:/films")
        await self._check_files("the films are in the tree")

    async def _spread(self) -> None:
        step(f"{FILES} files are spread by the free space of the disks")
        source = self._workdir / "documents"
        source.mkdir()
        for number in range(FILES):
            kind = "jpg" if number < PICTURES else "txt"
            self._files[f"documents/{number}.{kind}"] = data = os.urandom(20_000)
            (source / f"{number}.{kind}").write_bytes(data)
        await self._volgraph("cp", "-r", "documents", "pool.vol:/")
        counts = {name: len(self._on(name)) for name in DISKS}
        say(f"   on the disks: {', '.join(f'{name} {count}' for name, count in counts.items())}")
        self._verdicts.check("each disk has some of them", [name for name, count in counts.items() if not count])

    async def _lose_a_disk(self) -> None:
        step("Disk b goes offline: its files are still listed, so no application assumes that they were deleted")
        on_b = sorted(self._on("b"))
        (self._workdir / "b").rename(self._workdir / "unplugged")
        listed = await self._volgraph("ls", "pool.vol:/documents", shown=False)
        say(f"   {len(listed.splitlines())} names")
        self._verdicts.check("no entry is missing", [] if len(listed.splitlines()) == FILES else ["some are"])
        await self._volgraph("cat", f"pool.vol:/{on_b[0]}", fails=True)
        await self._volgraph("rm", f"pool.vol:/{on_b[0]}")
        del self._files[on_b[0]]
        (self._workdir / "unplugged").rename(self._workdir / "b")
        say("   b is back")
        await self._volgraph("heal", "pool.vol")
        self._verdicts.check("the removed file is gone from b, too", sorted({on_b[0]} & self._on("b")))
        await self._check_files("all others can be read")

    async def _drain(self) -> None:
        step("Drain disk b while a client writes to a file")
        path, written = "/documents/diary", 0
        over = anyio.Event()

        async def write() -> None:
            nonlocal written
            parsed = parse(self._spec, "pool.vol")
            parsed.folder = str(self._workdir)
            async with open(parsed) as volume, volume.open(path, "ab") as diary:
                while not over.is_set():
                    await diary.write(b"%07d\n" % written)
                    written += 1
                    await anyio.sleep(0.001)

        async with anyio.create_task_group() as group:
            group.start_soon(write)
            await anyio.sleep(0.5)
            await self._volgraph("drain", "pool.vol", "b")
            over.set()
        self._files[path.lstrip("/")] = b"".join(b"%07d\n" % number for number in range(written))
        say(f"   the client has written {written:,} lines meanwhile")
        self._verdicts.check("b is empty", sorted(self._on("b")))
        await self._check_files("every file is there, and every line")

    async def _pictures(self) -> None:
        step("Remove b from the spec; two new disks become a mirror that gets all pictures")
        for name in ("d", "e"):
            (self._workdir / name).mkdir()
        disks = ("a", "c", "d", "e")
        self._write_spec(spec(disks, ("a", "c", "pictures"), "scheduler switch", "switch.case *.jpg:pictures"))
        say("     option scheduler switch")
        say("     option switch.case *.jpg:pictures")
        await self._volgraph("balance", "pool.vol")
        pictures = {name for name in self._files if name.endswith(".jpg")}
        for name in ("d", "e"):
            self._verdicts.check(f"{name} has every picture, and nothing else", sorted(pictures ^ self._on(name)))
        await self._check_files("every file is there")

    # --- helpers -----------------------------------------------------------------------------------------------------

    def _write_spec(self, text: str) -> None:
        self._spec = text
        (self._workdir / "pool.vol").write_text(text)

    async def _volgraph(self, *words: str, shown: bool = True, fails: bool = False) -> str:
        """Run a volgraph command and show its output."""
        say(f"   $ volgraph {' '.join(words)}")
        command = [sys.executable, "-m", "volgraph", *words]
        ran = await anyio.run_process(command, cwd=self._workdir, check=False)
        out, errors = (part.decode(errors="replace") for part in (ran.stdout, ran.stderr))
        lines = [*errors.splitlines(), *(out.splitlines() if shown else ())]
        for line in lines[:NAMES_SHOWN]:
            say(f"     {line}")
        if bool(ran.returncode) is not fails:
            self._verdicts.check(f"volgraph {words[0]} {'fails' if fails else 'succeeds'}", lines or ["it does not"])
        return out

    def _on(self, disk: str) -> set[str]:
        """Return the paths of the files on one disk."""
        root = self._workdir / disk
        found = {path.relative_to(root) for path in root.rglob("*") if path.is_file()}
        return {str(path) for path in found if path.parts[0] != ".glusterfs"}

    async def _check_files(self, claim: str) -> None:
        """Copy the whole tree out of the pool, and compare it."""
        out = self._workdir / "out"
        shutil.rmtree(out, ignore_errors=True)
        await self._volgraph("cp", "-r", "pool.vol:/", "out", shown=False)
        there = {str(path.relative_to(out)): path.read_bytes() for path in out.rglob("*") if path.is_file()}
        wrong = {name for name in there.keys() | self._files.keys() if there.get(name) != self._files.get(name)}
        self._verdicts.check(claim, sorted(wrong))
