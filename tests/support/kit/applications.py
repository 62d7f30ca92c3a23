"""Sample applications for `check_crash_safety`, each crash-safe or with a planted bug."""

import json
import os
import sqlite3
from pathlib import Path


def fsync(path):
    fd = os.open(path, os.O_RDONLY)
    try:
        os.fsync(fd)
    finally:
        os.close(fd)


class Journal:
    """Appends lines by replacing the whole file atomically. `without` plants a bug."""

    def __init__(self, directory, without=""):
        self.directory, self.path, self.without = directory, directory / "journal", without

    def lines(self):
        text = self.path.read_text() if self.path.exists() else ""
        return text.split("\n")[:-1]

    def append(self, *lines):
        new = self.directory / "journal.new"
        with open(new, "w") as file:
            file.write("".join(f"{line}\n" for line in (*self.lines(), *lines)))
            file.flush()
            if self.without != "fsync of the new file":
                os.fsync(file.fileno())
        if self.without == "new file":
            self.path.write_bytes(new.read_bytes())
            fsync(self.path)
        else:
            os.rename(new, self.path)
        if self.without != "fsync of the directory":
            fsync(self.directory)


class Cache:
    """Stores one value per file. Its only guarantee is that a value is complete or absent."""

    def __init__(self, directory, rename=True):
        self.directory, self.rename = directory, rename

    def put(self, key, value):
        text = json.dumps(value)
        path = self.directory / (f"{key}.new" if self.rename else key)
        with path.open("w") as file:
            file.write(text)
            file.flush()
            os.fdatasync(file.fileno())
        if self.rename:
            path.replace(self.directory / key)

    def get(self, key):
        path = self.directory / key
        return json.loads(path.read_text()) if path.exists() else None


class Queue:
    """A message is a file in `new/`, and moves to `done/` once it is processed."""

    def __init__(self, directory, sync_both=True):
        self.new, self.done, self.sync_both = directory / "new", directory / "done", sync_both
        for path in (self.new, self.done):
            path.mkdir(exist_ok=True)
        fsync(directory)

    def put(self, name):
        with open(self.new / f".{name}", "wb", buffering=0) as file:
            file.write(name.encode())
            os.fsync(file)
        os.link(self.new / f".{name}", self.new / name)
        os.unlink(self.new / f".{name}")
        if self.sync_both:
            fsync(self.new)

    def finish(self, name):
        os.rename(self.new / name, self.done / name)
        fsync(self.done)

    def messages(self):
        return {path.name for directory in (self.new, self.done) for path in directory.iterdir() if path.name[0] != "."}


class Store:
    """Keys and values in SQLite."""

    def __init__(self, directory):
        self.database = sqlite3.connect(directory / "store.db")
        self.database.execute("CREATE TABLE IF NOT EXISTS pairs (key PRIMARY KEY, value)")

    def put(self, key, value):
        with self.database:
            self.database.execute("REPLACE INTO pairs VALUES (?, ?)", (key, value))

    def close(self):
        self.database.close()


def journal(**defect):
    """Return the `work` and `check` functions for a `Journal`."""

    def work(directory: Path):
        lines = Journal(directory, **defect)
        for line in ("one", "two", "three"):
            lines.append(line)
            yield line

    def check(directory: Path, promised):
        assert Journal(directory).lines()[: len(promised)] == promised

    return work, check
