"""Helpers for the tests of `volgraph init`. Paths are relative to the current directory."""

from pathlib import Path

from tests.support.commands import command

FILES = {"letter": "dear", "trip/beach.jpg": "sand"}


def fill(directory, files=FILES):
    for name, text in files.items():
        Path(directory, name).parent.mkdir(parents=True, exist_ok=True)
        Path(directory, name).write_text(text)


def files_in(directory):
    paths = [path for path in Path(directory).rglob("*") if path.is_file() and ".glusterfs" not in path.parts]
    return {str(path.relative_to(directory)): path.read_text() for path in paths}


def snapshot():
    return {path: path.is_file() and path.read_bytes() for path in Path().rglob("*")}


def succeeds(*argv):
    done = command(*argv)
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


def refused(*argv, status=1):
    before, done = snapshot(), command("init", *argv)
    assert (done.returncode, done.stdout) == (status, ""), done.stderr
    assert snapshot() == before
    return done.stderr
