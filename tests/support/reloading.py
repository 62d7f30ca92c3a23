"""A writer that runs during reloads, long-running commands, and the recipes of the guide."""

import re
import shlex
import shutil
import subprocess
import sys
import tempfile
import threading
from contextlib import contextmanager
from pathlib import Path

from tests.support.docs import FENCE
from tests.support.forked.process import start_python
from tests.support.mirror_kinds import PAIR, MirrorKind
from tests.support.paths import ROOT
from tests.support.waiting import HANG_SECONDS, wait_until
from volgraph.cli.main import main

PAGES = "".join((ROOT / "docs" / part / "reload.md").read_text() for part in ("guide", "reference/blame-rules"))
RECIPES = {
    "Add a replica": "abc",
    "Replace a replica": "ac",
    "Move a replica": "ac",
    "Remove a replica": "a",
    "Change an option": "ab",
}
"""The disks in use after each recipe."""
COMMAND = re.compile(r"^\$ (.*?)\n(.*?)(?=^\$ |\Z)", re.MULTILINE | re.DOTALL)
BYPASS = "volume top\n type features/trash\n subvolumes a\nend-volume\n"
"""Appended to the spec of a mirror, this uses one replica directly."""


def exec_reload(unit: str, paths: dict) -> int:
    """Run the command whose exit status `systemctl reload` reports, with other paths."""
    (line,) = re.findall(r"^ExecReload=/usr/local/bin/volgraph (.*)", (ROOT / "examples" / unit).read_text(), re.M)
    return main([str(paths.get(word, word)) for word in line.split()])


def edit(spec: Path, old: str, new: str) -> None:
    assert old in spec.read_text()
    spec.write_text(spec.read_text().replace(old, new))


def apply_diff(spec: Path, diff: str) -> None:
    old, new = ("".join(line[1:] for line in diff.splitlines(True) if line[0] != other) for other in "+-")
    edit(spec, old, new)


class Writer:
    """Appends numbered lines to an open file from a thread. `data` is what has been acknowledged."""

    def __init__(self, write):
        self.data, self.error = b"", None
        self._write, self._stop = write, threading.Event()
        self._thread = threading.Thread(target=self._run, daemon=True)

    def _run(self):
        try:
            while not self._stop.wait(0.005):
                line = b"%d\n" % len(self.data)
                self._write(line)
                self.data += line
        except OSError as error:
            self.error = error

    def advance(self):
        """Wait for another write."""
        before = len(self.data)
        wait_until(lambda: self.error or len(self.data) > before, "a write")
        assert self.error is None

    def __enter__(self):
        self._thread.start()
        self.advance()
        return self

    def __exit__(self, kind, *ignored):
        try:
            if kind is None:
                self.advance()
        finally:
            self._stop.set()
            self._thread.join(HANG_SECONDS)


@contextmanager
def service(*argv, cwd, before=(), **options):
    """Run a command without a terminal until the block ends. `process.line` is its first line of output."""
    log = Path(cwd) / f"{argv[0]}.log"
    command = [*before, sys.executable, "-m", "volgraph", *map(str, argv)]
    options = {"stdin": subprocess.DEVNULL, "start_new_session": True, **options}
    start = start_python if argv[0] in ("keep", "serve") else subprocess.Popen
    with (
        log.open("ab") as errors,
        start(command, cwd=cwd, stdout=subprocess.PIPE, stderr=errors, **options) as process,
    ):
        try:
            process.log, process.line = log, process.stdout.readline().decode()
            assert process.line, log.read_text()
            yield process
        finally:
            process.terminate()
            try:
                process.wait(HANG_SECONDS)
            finally:
                process.kill()
    assert "Traceback" not in log.read_text()


def write_photos_spec(workdir: Path, kind: MirrorKind = PAIR) -> Path:
    brick = "volume {0}\n  type storage/posix\n  option directory /mnt/{0}/photos\nend-volume\n"
    options = "".join(f"  option {key} {value}\n" for key, value in kind.options().items())
    mirror = f"volume mirror\n  type cluster/afr\n{options}  subvolumes {' '.join(kind.replicas)}\nend-volume\n"
    text = "# photos.vol\n" + "".join(map(brick.format, kind.replicas)) + mirror
    for directory in ("c", *(f"{name}/photos" for name in kind.replicas)):
        (workdir / directory).mkdir(parents=True)
    (workdir / "photos.vol").write_text(text.replace("/mnt", str(workdir)))
    return workdir / "photos.vol"


def follow_recipe(title: str, workdir: Path, writer: Writer, capfd, name: str = "photos.vol") -> None:
    """Apply a recipe's edits and run its commands in `workdir`, which must be the current directory."""

    def run(line):
        program, *argv = shlex.split(line)
        status = main(argv) if program == "volgraph" else subprocess.run([program, *argv]).returncode
        output = re.sub(r"pid \d+", "pid 4711", "".join(capfd.readouterr()))
        assert status == 0, f"$ {line}\n{output}"
        return output

    if title == "Move a replica":
        follow_recipe("Add a replica", workdir, writer, capfd, name)
    section = re.search(rf"^## {title}\n(.*?)(?=^## |\Z)", PAGES, re.MULTILINE | re.DOTALL)[1]
    section = re.sub("/mnt|/tmp/demo", str(workdir), section)
    for language, block in FENCE.findall(section):
        if language == "diff":
            apply_diff(workdir / "photos.vol", block)
        for line, shown in COMMAND.findall(re.sub(r"(?<!/)photos\.vol", name, block)):
            while (output := run(line)).startswith("healing") and " status " in line:  # as just after a start
                writer.advance()
            assert output.startswith(shown.partition("...\n")[0]), f"$ {line}\n{output}"
            writer.advance()


def publish(link, files):
    """Switch a symlink to a new directory with these files, and remove the old one, as Kubernetes does."""
    old, new = link.resolve(), Path(tempfile.mkdtemp(dir=link.parent))
    for name, contents in files.items():
        (new / name).touch(0o600)
        (new / name).write_bytes(contents)
    if link.is_symlink():
        link.unlink()
        shutil.rmtree(old)
    link.symlink_to(new.name)
