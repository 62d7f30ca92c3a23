"""The command `volgraph`, which appends one byte to the file `syncs` for each fsync, fdatasync and syncfs.

The count survives a SIGKILL, and all processes in one working directory share it.
"""

import os
import sys
from collections.abc import Callable

SYNCS = "syncs"


def main() -> int:
    log = os.open(SYNCS, os.O_WRONLY | os.O_APPEND | os.O_CREAT)

    def counted(sync: Callable[[int], None]) -> Callable[[int], None]:
        def call(fd: int) -> None:
            os.write(log, b".")
            sync(fd)

        return call

    os.fsync, os.fdatasync = counted(os.fsync), counted(os.fdatasync)  # before volgraph's import binds them
    from volgraph.cli.main import main as command
    from volgraph.graph.runtime import syscalls

    syscalls.syncfs = counted(syscalls.syncfs)
    return command()


if __name__ == "__main__":
    sys.exit(main())
