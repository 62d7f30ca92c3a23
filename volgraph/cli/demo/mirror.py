"""`volgraph demo --all`: a mirror of a local directory and one served by another process.

The demo kills the server during a copy and heals it, then edits a file out of band and resolves the conflict. It
restores a deleted file from a trash. Next `volgraph keep` maintains the mirror while others use it. The mirror is
mounted and a shell script writes to it. Finally a third replica is added while a writer continues.
Each `ok` line is a real check; the exit status is 1 if any fails.
"""

import errno
import hashlib
import os
import shutil
import stat as mode_bits
import subprocess
import sys
import sysconfig
import tempfile
import time
from collections.abc import AsyncIterator, Iterator, Mapping, Sequence
from contextlib import asynccontextmanager, contextmanager, nullcontext, suppress
from pathlib import Path

import anyio
import anyio.abc
import attrs

from volgraph.graph import State, Translator, host
from volgraph.graph.linking.render import label, tree
from volgraph.opening import open
from volgraph.text import SpecWords
from volgraph.volspec import Params, parse
from volgraph.volume import Volume
lazy from volgraph.translators.cluster.afr import HealReport

from ..common import strokes
from ..heal_output import lines_of

SERVED = """\
volume brick
  type storage/posix
  option directory ${dir}/far
end-volume

volume server
  type protocol/server
  option transport.socket.bind-address 127.0.0.1
  option transport.socket.listen-port ${port}
  option auth.addr.brick.allow 127.0.0.1
  subvolumes brick
end-volume
"""

MIRROR = """\
volume near
  type storage/posix
  option directory ${dir}/near
end-volume

volume far
  type protocol/client
  option remote-host 127.0.0.1
  option remote-port ${port}
  option remote-subvolume brick
end-volume

volume mirror
  type cluster/afr
  option strict-writes off
  option quorum-type none
  subvolumes near far
end-volume
"""

TRASH = """\
volume trash
  type features/trash
  subvolumes mirror
end-volume
"""

THIRD = """\
volume third
  type storage/posix
  option directory ${dir}/third
end-volume

"""

ABOUT = """\
This is a mirror of two directories: `near` on this machine, and `far`, which another process serves. This process alone
replicates the data. The tour edits bricks directly, so the mirror opts out of the strict protocol.
Everything happens in a temporary directory. Each line that says `ok` has been checked."""

SPEC = SpecWords("mirror.vol")
FILES_MAX = 2000
FILES_MIN = 50
FILE_BYTES_MAX = 4 << 20
LEFT_OUT = frozenset(("site-packages", "dist-packages", "test", "tests", "idle_test", "__pycache__"))
START_SECONDS = 30.0
STATE_VARIABLE = "XDG_STATE_HOME"
NAMES_SHOWN = 5
DAYS = 100
"""The number of lines written to the mounted mirror."""


def say(text: str = "") -> None:
    print(text, flush=True)


def step(text: str) -> None:
    say(f"\n== {text}")


@attrs.define
class Server:
    """A `volgraph serve` process that can be killed and restarted on the same port.

    The spec takes the parameter `port`. The server logs to the file `log`, or else to the demo's standard error.
    """

    spec: Path
    params: Mapping[str, object] = attrs.field(factory=dict)
    log: Path | None = None
    port: int = 0
    process: anyio.abc.Process | None = None
    _killed: anyio.abc.Process | None = attrs.field(init=False, default=None)

    async def start(self) -> None:
        await self.spawn()
        await self.wait_until_serving()

    async def spawn(self) -> None:
        settings = [f"--set={name}={value}" for name, value in {**self.params, "port": self.port}.items()]
        command = [sys.executable, "-m", "volgraph", "serve", str(self.spec), *settings]
        # A cancelled start would leave a process that `stop` does not know, and so does not wait for.
        with anyio.CancelScope(shield=True), self.log.open("ab") if self.log else nullcontext() as log:
            self.process = await anyio.open_process(command, stderr=log, stdin=subprocess.DEVNULL)

    async def wait_until_serving(self) -> None:
        """Wait for the line with the server's port. ECHILD: the server exited or stayed silent."""
        assert self.process is not None
        assert self.process.stdout is not None
        line = b""
        with anyio.move_on_after(START_SECONDS), suppress(anyio.EndOfStream):
            while not line.endswith(b"\n"):
                line += await self.process.stdout.receive()
        if not line.endswith(b"\n"):
            logged = self.log.read_text(errors="replace").splitlines()[-1:] if self.log else []
            raise OSError(errno.ECHILD, ": ".join(["the server did not start", *logged]), str(self.spec))
        self.port = int(line.rsplit(b":", 1)[1])
        say(f"   process {self.process.pid}: {line.decode().strip()}")

    def kill(self) -> None:
        """Send SIGKILL once. A second one could reap the process before asyncio does, which then logs a warning."""
        if self.process is not None and self.process is not self._killed:
            self._killed = self.process
            with suppress(ProcessLookupError):  # it has exited already
                self.process.kill()

    async def stop(self) -> None:
        if self.process is not None:
            self.kill()
            with anyio.CancelScope(shield=True):
                await self.process.aclose()
            self.process = None


@attrs.define
class BackgroundCommand:
    """A long-running command, whose output is shown as the demo waits for it."""

    process: anyio.abc.Process
    name: str
    _rest: bytes = b""

    async def until(self, text: str) -> None:
        """Print output up to and including the first line that contains `text`."""
        assert self.process.stdout is not None
        with anyio.fail_after(START_SECONDS):
            while True:
                *lines, self._rest = self._rest.split(b"\n")
                for number, line in enumerate(lines):
                    say(f"   {self.name}: {host.fsdecode(line)}")
                    if text in host.fsdecode(line):
                        self._rest = b"\n".join([*lines[number + 1 :], self._rest])
                        return
                self._rest += await self.process.stdout.receive()


@attrs.define
class Verdicts:
    """The checks of this run. `broken` has those that failed."""

    broken: list[str] = attrs.field(factory=list)

    def check(self, claim: str, found: list[str]) -> None:
        say(f"   {'ok    ' if not found else 'BROKEN'} {claim}")
        for each in found[:NAMES_SHOWN]:
            say(f"            {each}")
        if found:
            self.broken.append(claim)

    def conclude(self, next_step: str) -> int:
        """Print the summary and return the exit status."""
        if self.broken:
            say(f"\n{len(self.broken)} checks failed: {'; '.join(self.broken)}")
            return 1
        say(f"\nAll checks passed. Next: {next_step}.")
        return 0


@contextmanager
def temporary_workdir() -> Iterator[Path]:
    """Yield a directory that is removed afterwards. It also holds the tickets of this process and its children."""
    workdir = Path(tempfile.mkdtemp(prefix="volgraph-demo-"))
    former = os.environ.get(STATE_VARIABLE)
    os.environ[STATE_VARIABLE] = str(workdir / "xdg-state")
    try:
        yield workdir
    finally:
        if former is None:
            del os.environ[STATE_VARIABLE]
        else:
            os.environ[STATE_VARIABLE] = former
        shutil.rmtree(workdir, ignore_errors=True)


async def demo(files_max: int = FILES_MAX) -> int:
    """Run the demo in a temporary directory, which is removed afterwards. Return the exit status."""
    with temporary_workdir() as workdir:
        return await _demo(workdir, files_max)


async def _demo(workdir: Path, files_max: int) -> int:
    verdicts = Verdicts()
    say(ABOUT)
    for name in ("near", "far"):
        (workdir / name).mkdir()
    (workdir / "served.vol").write_text(SERVED)
    step(f"A second process serves the directory {workdir}/far")
    async with _serving(workdir) as server:
        params: Params = {"dir": workdir, "port": server.port}
        step("A spec combines the served directory and a local one into a mirror")
        say(_indented(MIRROR.rstrip()))
        async with open(parse(MIRROR, SPEC.name, params=params)) as volume:
            say()
            say(_indented(tree(volume.graph.top, strokes=strokes())))
            await _lose_and_heal(volume, workdir, server, verdicts, files_max)
        await _undelete(workdir, params, verdicts)
        await _keep(workdir, server, verdicts)
        await _mount(workdir, server, verdicts)
        await _add_replica(workdir, server, verdicts)
    return verdicts.conclude("`volgraph --help`, or `volgraph demo --tree`")


@asynccontextmanager
async def _serving(workdir: Path) -> AsyncIterator[Server]:
    server = Server(workdir / "served.vol", {"dir": workdir})
    try:
        await server.start()
        yield server
    finally:
        await server.stop()


async def _lose_and_heal(volume: Volume, workdir: Path, server: Server, verdicts: Verdicts, files_max: int) -> None:
    library = Path(sysconfig.get_path("stdlib"))
    chosen = library_files(library, files_max)

    step(f"Copy a real tree into the mirror: {library}")
    await copy_library(volume, library, "/library", chosen)
    verdicts.check("both bricks hold the same", differences(workdir / "near", workdir / "far"))

    step("Copy the tree once more, and kill the server (SIGKILL) in the middle")
    await copy_library(volume, library, "/again", chosen, server)
    await change_library(volume, library, chosen)
    verdicts.check("every file of the copy can be read", await unreadable(volume, library, "/again", chosen))

    step("The mirror continued with one replica, and recorded what the other one missed")
    say(_indented(tree(volume.graph.top, _with_state, strokes())))
    verdicts.check("volgraph status says so", await _unlike(volume, "degraded"))
    report = await volume.pending()
    for item in sorted(report.pending, key=lambda item: item.path or b"")[:NAMES_SHOWN]:
        say(f"   {host.fsdecode(item.path or item.gfid.text.encode())}  (missed by {', '.join(item.blamed)})")
    say(f"   {len(report.pending)} objects in all")
    verdicts.check("the missed objects are listed", [] if report.pending else ["none is listed"])

    step("The server comes back, and its replica is healed")
    await server.stop()
    await server.start()
    await wait_until_up(volume, "far")
    began = time.monotonic()
    report = await volume.heal()
    say(f"   {time.monotonic() - began:.1f} s until nothing was left to heal")
    left = [*report.pending, *report.split_brain, *report.failed]
    verdicts.check("nothing is pending any more", [f"{item.path!r} {item.reason}" for item in left])
    verdicts.check("volgraph status says so", await _unlike(volume, "healthy"))
    verdicts.check("both bricks hold the same", differences(workdir / "near", workdir / "far"))
    verdicts.check("every file of the copy can be read", await unreadable(volume, library, "/again", chosen))
    await _edit_out_of_band(volume, workdir, f"/again/{chosen[0].relative_to(library)}", verdicts)


async def _undelete(workdir: Path, params: Params, verdicts: Verdicts) -> None:
    step("A mirror also copies mistakes. Put a trash above it, delete a file, and restore it")
    say(_indented(TRASH.rstrip()))
    name, text = "thesis.txt", b"three years of work\n"
    path, replicas = f"/{name}", [workdir / brick / name for brick in ("near", "far")]
    async with open(parse(MIRROR + TRASH, SPEC.name, params=params)) as volume:
        await volume.write_bytes(path, text)
        _typed("rm", path=path)
        await volume.unlink(path)
        verdicts.check("the file is gone from both bricks", [str(each) for each in replicas if each.exists()])
        _typed("trash", "list")
        for item in await volume.list_trash():
            say(f"   {item.path}  ({item.size} bytes, now at {item.location})")
        _typed("trash", "restore", path=path)
        await volume.restore_trash(path)
    verdicts.check("the file is back on both bricks", [wrong for each in replicas for wrong in _lacking(each, text)])


async def _keep(workdir: Path, server: Server, verdicts: Verdicts) -> None:
    """Use the mirror from three processes: one keeps it, one watches it, and this one writes."""
    step("Run `volgraph keep` in the background, and watch it from another process")
    async with (
        _staying(workdir, server.port, "keep") as keeper,
        _staying(workdir, server.port, "status", "--watch") as watcher,
    ):
        await keeper.until("keeping")
        await watcher.until("healthy")
        server.kill()
        await watcher.until("degraded")
        params: Params = {"dir": workdir, "port": server.port}
        async with open(parse(MIRROR, SPEC.name, params=params), wait=START_SECONDS) as volume:
            await volume.write_bytes("/kept", b"while one brick was away\n")
        say("   this process has written /kept")
        await server.stop()
        await server.start()
        await keeper.until("has healed")
        await watcher.until("healthy")
    verdicts.check(
        "the replica was healed without a command", _lacking(workdir / "far/kept", b"while one brick was away\n")
    )


async def _mount(workdir: Path, server: Server, verdicts: Verdicts) -> None:
    """Let a shell script write to a mount while one brick goes offline and comes back."""
    step("Mount the mirror, so that any application can use it")
    directory = workdir / "photos"
    directory.mkdir()
    async with _staying(workdir, server.port, "mount", directory=directory) as mount:
        try:
            await mount.until("is mounted")
        except anyio.EndOfStream:
            say("   skipped: this machine cannot mount (it needs /dev/fuse, and root or fusermount3)")
            return
        script = f"for day in $(seq {DAYS}); do echo day $day >>diary && sleep 0.02 || exit 1; done"
        say(f"   $ cd photos; {script}")
        async with await anyio.open_process(["sh", "-c", script], cwd=directory) as program:
            await anyio.sleep(0.5)
            server.kill()
            say("   the server was killed")
            await anyio.sleep(0.5)
            await server.stop()
            await server.start()
            verdicts.check("the writer saw no error", ["it has failed"] if await program.wait() else [])
        say("   $ volgraph status --watch photos")
        async with _running("status", "--watch", str(directory)) as watcher:
            await watcher.until("healthy")
    diary = b"".join(b"day %d\n" % day for day in range(1, DAYS + 1))
    both = [*_lacking(workdir / "near/diary", diary), *_lacking(workdir / "far/diary", diary)]
    verdicts.check("both bricks have every line", both)


async def _add_replica(workdir: Path, server: Server, verdicts: Verdicts) -> None:
    """Add a third replica to a running keeper, while this process writes to an open file through it."""
    step("Add a third replica while a process keeps writing")
    params: Params = {"dir": workdir, "port": server.port}
    spec, lines, errors, done = workdir / SPEC.name, list[bytes](), list[str](), anyio.Event()

    async def write() -> None:
        try:
            async with open(spec, params=params, wait=START_SECONDS) as volume, volume.open("/journal", "a") as file:
                while not done.is_set():
                    await file.write(line := b"line %d\n" % len(lines))
                    lines.append(line)
                    await anyio.sleep(0.02)
        except OSError as error:
            errors.append(str(error))

    async def command(name: str, *operands: str, settings: Sequence[str] = ()) -> None:
        _typed(name, after=" ".join(operands))
        line = [sys.executable, "-m", "volgraph", name, *settings, SPEC.name, *operands]
        result = await anyio.run_process(line, cwd=workdir, stderr=subprocess.STDOUT, check=False)
        facts = [each for each in host.fsdecode(result.stdout).splitlines() if not each.startswith("hint:")]
        say(_indented("\n".join(facts[-NAMES_SHOWN:])))
        verdicts.check(
            f"volgraph {name} has succeeded", [f"exit status {result.returncode}"] if result.returncode else []
        )

    async with _staying(workdir, server.port, "keep") as keeper, anyio.create_task_group() as tasks:
        await keeper.until("keeping")
        tasks.start_soon(write)
        while not lines and not errors:  # noqa: ASYNC110
            await anyio.sleep(0.02)
        (workdir / "third").mkdir()
        spec.write_text(THIRD + MIRROR.replace("near far", "near far third"))
        say("   the spec now has a brick `third`, and `subvolumes near far third`")
        await command("reload")
        await command("accept", "third", settings=[f"--set={key}={value}" for key, value in params.items()])
        done.set()
    verdicts.check(f"the writer saw no error in {len(lines)} writes", errors)
    verdicts.check("the new replica has every line", _lacking(workdir / "third/journal", b"".join(lines)))
    verdicts.check("it holds the same as the first", differences(workdir / "near", workdir / "third"))


@asynccontextmanager
async def _staying(
    workdir: Path, port: int, command: str, *options: str, directory: Path | None = None
) -> AsyncIterator[BackgroundCommand]:
    (workdir / SPEC.name).write_text(MIRROR)
    _typed(command, *options, after=directory.name if directory else "")
    settings = (f"--set=dir={workdir}", f"--set=port={port}")
    places = [str(workdir / SPEC.name), *([] if directory is None else [str(directory)])]
    async with _running(command, *options, *settings, *places) as running:
        yield running


@asynccontextmanager
async def _running(command: str, *words: str) -> AsyncIterator[BackgroundCommand]:
    line = [sys.executable, "-m", "volgraph", command, *words]
    async with await anyio.open_process(line, stdin=subprocess.DEVNULL, stderr=subprocess.STDOUT) as process:
        try:
            yield BackgroundCommand(process, command)
        finally:
            with suppress(ProcessLookupError):  # it has exited already
                process.terminate()


async def _edit_out_of_band(volume: Volume, workdir: Path, path: str, verdicts: Verdicts) -> None:
    """Change files directly on the bricks, and resolve the resulting conflicts."""
    near, far = (workdir / name / path.lstrip("/") for name in ("near", "far"))
    before = near.read_bytes()

    step(f"Edit {near} out of band, directly on the brick, and add a file")
    edited = b"edited by hand\n" + before
    near.write_bytes(edited)
    near.with_name("by-hand").write_bytes(b"a new file\n")
    _typed("scrub")
    await volume.scrub()
    verdicts.check("the new file is on both disks", _lacking(far.with_name("by-hand"), b"a new file\n"))
    verdicts.check("the edited file cannot be opened until the conflict is resolved", await _usable(volume, path))

    step("The conflict is listed, with the commands that resolve it")
    _typed("heal", "--info")
    report = await volume.pending()
    _say_report(report)
    verdicts.check("both versions are listed", _unlisted(report, path, (near, far)))
    _typed("resolve", path=path, after="source=near")
    _say_report(await volume.heal(path, resolve="source=near"))
    verdicts.check("both disks have the edited file", _lacking(far, edited))
    beside = next(far.parent.glob(f"{far.name}.conflict-far-*"), far)
    verdicts.check("the other version is saved as a conflict copy", _lacking(beside, before))

    step("Edit it out of band again: this time the mirror knows that only one replica has changed")
    near.write_bytes(b"once more " + edited)
    _typed("cat", path=path)
    read = await volume.read_bytes(path)
    verdicts.check("a reader gets the edit", [] if read == near.read_bytes() else [f"{path}: old bytes"])
    verdicts.check("the other replica has the edit too", _lacking(far, read))

    step("A disk changes one bit of a file, and reports no error")
    _flip(far)
    _typed("scrub", path=path)
    report = await volume.scrub(path)
    _say_report(report)
    verdicts.check("the damage is found, though size and time are the same", _unlisted(report, path, (near, far)))
    _typed("resolve", "--discard", path=path, after="source=near")
    await volume.heal(path, resolve="source=near", discard=True)
    verdicts.check("both bricks hold the same", differences(workdir / "near", workdir / "far"))


async def _unlike(volume: Volume, verdict: str) -> list[str]:
    """Print the volume's health and next steps. Return a complaint if the verdict is not the expected one."""
    health = await volume.health(SPEC.name)
    say(f"   {health.sentence}")
    for command in health.commands:
        say(f"      $ {command.line}  # {command.purpose}")
    return [] if health.verdict == verdict else [f"it says {health.verdict}, not {verdict}"]


def _typed(*words: str, path: str = "", after: str = "") -> None:
    say(f"   $ {SPEC.command(*words, path=path, after=after)}")


def _say_report(report: HealReport) -> None:
    say(_indented("\n".join(lines_of(report, SPEC))))


def _lacking(path: Path, data: bytes) -> list[str]:
    return [] if path.is_file() and path.read_bytes() == data else [f"{path}: other contents, or none"]


async def _usable(volume: Volume, path: str) -> list[str]:
    """Return the ways in which a file in conflict fails to raise EIO."""
    done = []
    for mode in ("rb", "r+b"):
        try:
            async with volume.open(path, mode) as file:
                await file.read(1)
            done.append(f"{path}: can be opened ({mode})")
        except OSError as error:
            if error.errno != errno.EIO:
                done.append(str(error))
    return done


def _unlisted(report: HealReport, path: str, copies: Sequence[Path]) -> list[str]:
    """Return the replicas whose version is missing from the report, or differs there in size or mtime."""
    listed = {
        (version.size, version.mtime_ns)
        for item in report.split_brain
        if item.path == path.encode()
        for conflict in item.conflicts
        for version in conflict.versions
    }
    return [str(copy) for copy in copies if (copy.stat().st_size, copy.stat().st_mtime_ns) not in listed]


def _flip(path: Path) -> None:
    st, data = path.stat(), bytearray(path.read_bytes())
    data[len(data) // 2] ^= 1
    with path.open("r+b") as file:
        file.write(data)
    os.utime(path, ns=(st.st_atime_ns, st.st_mtime_ns))


async def copy_library(
    volume: Volume, library: Path, goal: str, chosen: list[Path], server: Server | None = None
) -> int:
    """Copy the chosen files and return their total size. Kill `server` half-way, if it is given."""
    wanted = {os.fspath(path) for path in chosen}
    wanted |= {os.fspath(workdir) for path in chosen for workdir in path.parents}
    copied = 0

    def progress(path: str, size: int) -> None:
        nonlocal copied
        copied += 1
        if server is not None and copied == len(chosen) // 2:
            server.kill()
            say(f"   killed after {copied} entries, the last is {path}")

    began = time.monotonic()
    count = await volume.copy_in(library, goal, choose=lambda path: path in wanted, progress=progress)
    seconds = time.monotonic() - began
    links = f" and {count.symlinks} symlinks" if count.symlinks else ""
    rate = f"{count.files / seconds:.0f} files/s"
    say(f"   {count.files} files{links}, {count.bytes / 1e6:.1f} MB in {seconds:.1f} s ({rate})")
    return count.bytes


async def change_library(volume: Volume, library: Path, chosen: list[Path]) -> None:
    """Change the first copy of the library: replace a file, rename a directory and remove another one."""
    files = sorted({path.relative_to(library).parts for path in chosen})
    directories = list(dict.fromkeys(parts[0] for parts in files if len(parts) > 1))
    replaced, moved, removed = "/".join(files[-1]), directories[0], directories[1]
    await volume.write_bytes(f"/library/{replaced}", b"written while one brick was away\n")
    await volume.rename(f"/library/{moved}", "/library/renamed")
    await volume.rmtree(f"/library/{removed}")
    say(f"   meanwhile, in /library: {replaced} replaced, {moved} renamed, {removed} removed")


async def unreadable(volume: Volume, library: Path, goal: str, chosen: list[Path]) -> list[str]:
    """Return the files that cannot be read or differ from their source."""
    wrong = []
    for path in chosen:
        if path.is_symlink():
            continue
        inside = f"{goal}/{path.relative_to(library)}"
        try:
            if await volume.read_bytes(inside) != path.read_bytes():
                wrong.append(f"{inside}: other contents")
        except OSError as error:
            wrong.append(str(error))
    return wrong


def _with_state(node: Translator) -> str:
    reason = f": {node.down_reason}" if node.down_reason else ""
    return f"{label(node)} {node.state.value}{reason}"


async def wait_until_up(volume: Volume, name: str) -> None:
    with anyio.fail_after(START_SECONDS):
        while volume.graph.node(name).state is not State.UP:
            await volume.graph.next_change()


def library_files(library: Path, files_max: int) -> list[Path]:
    """Return standard library files, without packages, tests and caches, evenly sampled down to `files_max`."""
    found = list(_sources(library))
    count = min(files_max, len(found))
    return [found[number * len(found) // count] for number in range(count)]


def _sources(library: Path) -> Iterator[Path]:
    for workdir, directories, files in os.walk(library):
        directories[:] = sorted(set(directories) - LEFT_OUT)
        for name in sorted(files):
            path = Path(workdir, name)
            if not name.endswith(".pyc") and path.lstat().st_size <= FILE_BYTES_MAX:
                yield path


def differences(left: Path, right: Path) -> list[str]:
    """Return the paths at which two bricks differ in name, type, mode, contents or symlink target."""
    a, b = _contents(left), _contents(right)
    found = []
    for path in sorted(a.keys() | b.keys()):
        if path not in a or path not in b:
            found.append(f"{path}: only in {(left if path in a else right).name}")
        elif a[path] != b[path]:
            found.append(f"{path}: differs")
    return found


def _contents(brick: Path) -> dict[str, tuple[int, str]]:
    """Return the mode and contents of every object by path, excluding the brick's metadata in .glusterfs."""
    found: dict[str, tuple[int, str]] = {}
    for workdir, directories, files in os.walk(brick):
        if Path(workdir) == brick and ".glusterfs" in directories:
            directories.remove(".glusterfs")
        for name in (*directories, *files):
            path = os.path.join(workdir, name)
            mode = os.lstat(path).st_mode
            text = ""
            if mode_bits.S_ISLNK(mode):
                text = os.readlink(path)
            elif mode_bits.S_ISREG(mode):
                with Path(path).open("rb") as file:
                    text = hashlib.file_digest(file, "sha256").hexdigest()
            found[os.path.relpath(path, brick)] = (mode, text)
    return found


def _indented(text: str) -> str:
    return "\n".join(f"   {line}" for line in text.splitlines())
