"""A client process that uses a mirror while the owners of its disks are killed.

    python -m tests.support.scenarios.storm_writer SPEC NAME SEED

It writes, renames and removes its own files, and reads them back immediately; appends lines to a file that all writers
share; and counts in another one under a lock. It also forks children that outlive some owners. When its standard input
closes, it prints its acknowledged changes as JSON.
"""

import errno
import json
import os
import random
import select
import sys
import time
from collections.abc import Callable

import attrs

import volgraph
from volgraph.graph import is_outcome_unknown

LOG, COUNT = "/log", "/count"
CHILD_SECONDS = 3.0


@attrs.define
class Acknowledged:
    files: dict[str, str] = attrs.field(factory=dict)
    """The text of each file of this writer."""
    appended: list[str] = attrs.field(factory=list)
    in_doubt: list[str] = attrs.field(factory=list)
    """Lines whose append failed with an unknown outcome."""
    counted: list[int] = attrs.field(factory=list)
    children: int = 0


def is_unknown(error: OSError) -> bool:
    return error.errno == errno.EIO and is_outcome_unknown(error)


def until_done(change: Callable[[], object], was_applied: Callable[[], bool] = lambda: False) -> None:
    """Make a change to files that no other process uses. After an unknown outcome, check and repeat it."""
    while True:
        try:
            change()
            return
        except OSError as error:
            if not is_unknown(error):
                raise
        if was_applied():
            return


class Writer:
    def __init__(self, volume: volgraph.VolumeSync, name: str, seed: int) -> None:
        self.volume, self.name, self.random = volume, name, random.Random(seed)
        self.number, self.acked = 0, Acknowledged()

    def step(self) -> None:
        self.number += 1
        kinds = [self.append, self.count, self.write, self.rename, self.remove, self.read, self.fork]
        self.random.choices(kinds, [6, 3, 6, 3, 1, 3, 0.3])[0]()

    def append(self) -> None:
        line = f"{self.name} {self.number:08}"
        try:
            with self.volume.open(LOG, "ab") as file:
                file.write(f"{line}\n".encode())
            self.acked.appended.append(line)
        except OSError as error:
            if not is_unknown(error):
                raise
            self.acked.in_doubt.append(line)

    def count(self) -> None:
        """Increment the counter. If the lock is lost with the owner, further calls on the open file fail."""
        try:
            with self.volume.open(COUNT, "r+b", buffering=0) as file, file.lock():
                after = int(file.pread(8, 0)) + 1
                file.pwrite(b"%08d" % after, 0)
            self.acked.counted.append(after)
        except OSError as error:
            if error.errno not in (errno.EBADF, errno.EBADFD) and not is_unknown(error):
                raise

    def write(self) -> None:
        path, text = f"/{self.name}-{self.random.randrange(20)}", f"{self.number}" * self.random.randrange(1, 2000)
        until_done(lambda: self.volume.write_bytes(path, text.encode()))
        self.acked.files[path] = text
        self.check(path)

    def rename(self) -> None:
        if self.acked.files:
            old = self.random.choice(list(self.acked.files))
            new = f"/{self.name}-{self.random.randrange(20)}"
            until_done(lambda: self.volume.rename(old, new), lambda: not self.volume.exists(old))
            self.acked.files[new] = self.acked.files.pop(old)
            self.check(new)

    def remove(self) -> None:
        if self.acked.files:
            path = self.random.choice(list(self.acked.files))
            until_done(lambda: self.volume.unlink(path), lambda: not self.volume.exists(path))
            del self.acked.files[path]
            assert not self.volume.exists(path), path

    def read(self) -> None:
        if self.acked.files:
            self.check(self.random.choice(list(self.acked.files)))

    def check(self, path: str) -> None:
        found = self.volume.read_bytes(path).decode()
        assert found == self.acked.files[path], f"{path}: {found[:20]} for {self.acked.files[path][:20]}"

    def fork(self) -> None:
        """Check that a forked child inherits neither locks nor connections."""
        self.acked.children += 1
        connection = self.volume._target()  # a call of the volume would connect again, and might take the bricks
        if os.fork():
            return
        status = 1
        try:
            connection._wait(connection._wrapped.stat, "/")
        except OSError as error:
            status = 0 if "forked" in str(error) else 2
        time.sleep(self.random.random() * CHILD_SECONDS)
        os._exit(status)


def main(spec: str, name: str, seed: str) -> None:
    with volgraph.open_sync(spec, wait=60) as volume:
        writer = Writer(volume, name, int(seed))
        print("open", flush=True)
        while not select.select([sys.stdin], [], [], 0)[0]:
            writer.step()
        for _ in range(writer.acked.children):
            assert os.wait()[1] == 0, "a forked child could use the connection of its parent"
        print(json.dumps(attrs.asdict(writer.acked)), flush=True)


if __name__ == "__main__":
    main(*sys.argv[1:])
