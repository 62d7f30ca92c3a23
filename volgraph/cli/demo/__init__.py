"""demo: scripted demonstrations on this machine.

mirror   the default demo, and the helpers that all demos share
tree     `--tree`: replicas in a tree of servers
unify    `--unify`: three disks as one directory tree
offsite  `--offsite`: a mirror that is restored from its off-site copy
gluster  `--gluster`: a real GlusterFS volume
"""

from __future__ import annotations

from argparse import ArgumentTypeError, Namespace
from typing import Any

from ..common import add_command, run
from .gluster import demo_gluster
from .mirror import FILES_MAX, FILES_MIN, demo
from .offsite import demo_offsite
from .tree import FILES_MAX as TREE_FILES_MAX
from .tree import demo_tree
from .unify import demo_unify


def register(commands: Any) -> None:
    parser = add_command(
        commands,
        "demo",
        "The demo copies files into a mirror of a local directory and a served one, kills the server"
        " halfway, and heals. It then edits a brick out of band and resolves the conflict, and restores a"
        " deleted file from a trash. It mounts the mirror if FUSE is available, and adds a third replica"
        " under a running writer."
        " It runs in a temporary directory, and a lower --files shortens it.",
    )
    parser.add_argument(
        "--files",
        type=_files,
        help=f"the maximum number of files to copy (default {FILES_MAX}; {TREE_FILES_MAX} with --tree)",
    )
    which = parser.add_mutually_exclusive_group()
    which.add_argument(
        "--tree",
        action="store_true",
        help="show eight replicas in a tree whose inner nodes are servers: count the bytes that the client sends, kill"
        " an inner node during a copy, heal, and compare all bricks",
    )
    which.add_argument(
        "--unify",
        action="store_true",
        help="show a unify instead of a mirror: three disks as one tree, of which one already has files and"
        " one goes offline and is then drained; all pictures go to a mirror",
    )
    which.add_argument(
        "--offsite",
        action="store_true",
        help="show a mirror with an encrypted off-site copy: watch the lag, destroy both disks, and restore everything",
    )
    which.add_argument(
        "--gluster",
        action="store_true",
        help="show a GlusterFS volume that volgraph and pandas write and GlusterFS reads, while a brick is"
        " down; needs GlusterFS and root",
    )
    parser.set_defaults(run=_run)


def _run(args: Namespace) -> int:
    if args.gluster:
        return demo_gluster()
    status: int
    if args.tree:
        status = run(demo_tree, args.files or TREE_FILES_MAX)
    elif args.offsite:
        status = run(demo_offsite)
    elif args.unify:
        status = run(demo_unify)
    else:
        status = run(demo, args.files or FILES_MAX)
    return status


def _files(text: str) -> int:
    count = int(text) if text.isdecimal() else 0
    if count < FILES_MIN:
        raise ArgumentTypeError(f"'{text}' is too few to show anything: write {FILES_MIN} or more")
    return count
