"""keygen: create a key file."""

import argparse
import errno
import os
import sys
from typing import Any

from volgraph.graph.runtime.local_files import privacy_warning
from volgraph.translators.common.encryption import new_key_file
from volgraph.volspec.durability import sync_directory, sync_file

from .common import add_command, run


def register(commands: Any) -> None:
    parser = add_command(
        commands,
        "keygen",
        "The file gets a random 256-bit key and mode 0600. Name it in a spec with `option key-file`. An existing file "
        "is never overwritten.",
    )
    parser.add_argument("file", metavar="FILE", help="the key file to create")
    parser.set_defaults(run=lambda args: run(keygen, args))


async def keygen(args: argparse.Namespace) -> None:
    create_key_file(args.file)
    print(f"created {args.file}\nKeep a copy in another place: without this key the data cannot be read.")
    if warning := privacy_warning(args.file):
        print(f"warning: {warning}", file=sys.stderr)


def create_key_file(path: str) -> None:
    """Write a new key durably. Raise EEXIST if anything is at `path`, even a dangling symlink."""
    try:
        descriptor = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600)
    except FileExistsError:
        raise OSError(errno.EEXIST, f"{path} exists, and a key is never overwritten") from None
    try:
        with open(descriptor, "wb") as file:
            os.fchmod(descriptor, 0o600)  # whatever the umask
            file.write(new_key_file())
            file.flush()
            sync_file(descriptor)
    except BaseException:
        os.unlink(path)
        raise
    sync_directory(os.path.dirname(path) or ".")
