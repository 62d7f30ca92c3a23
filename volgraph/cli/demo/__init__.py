"""demo: scripted demonstrations on this machine.

outage   the default demo: two servers fail in turn, and heal
mirror   `--all`: the full tour, and the helpers that all demos share
tree     `--tree`: replicas in a tree of servers
unify    `--unify`: three disks as one directory tree
offsite  `--offsite`: a mirror that is restored from its off-site copy
gluster  `--gluster`: a real GlusterFS volume
"""

from argparse import ArgumentTypeError, Namespace
from typing import Any

from volgraph.graph import host

from ..common import add_command, run
from .gluster import demo_gluster
from .mirror import FILES_MAX, FILES_MIN, demo
from .offsite import demo_offsite
from .outage import FILES_MAX as OUTAGE_FILES_MAX
from .outage import demo_outage
from .tree import FILES_MAX as TREE_FILES_MAX
from .tree import demo_tree
from .unify import demo_unify


def register(commands: Any) -> None:
    parser = add_command(
        commands,
        "demo",
        "The demo creates a mirror of two servers on this machine, copies files into it, and kills one server"
        " halfway. The copy continues on the other. When only the outdated server is left, it refuses to serve. The"
        " demo then heals it, and compares both disks with the originals."
        " It runs in a temporary directory, and a lower --files shortens it.",
    )
    parser.add_argument(
        "--files",
        type=_files,
        help=f"the maximum number of files to copy (default {OUTAGE_FILES_MAX}; {FILES_MAX} with --all;"
        f" {TREE_FILES_MAX} with --tree)",
    )
    which = parser.add_mutually_exclusive_group()
    which.add_argument(
        "--all",
        action="store_true",
        help="show the full tour of a mirror, which takes minutes: an outage, out-of-band edits, a conflict, a trash,"
        " a mount if FUSE is available, and a replica that is added under a running writer",
    )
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
        help="show a mirror with an encrypted off-site copy: restore it after losing both disks, and after ransomware",
    )
    which.add_argument(
        "--gluster",
        action="store_true",
        help="show a GlusterFS volume that volgraph and pandas write and GlusterFS reads, while a brick is"
        " down; needs GlusterFS and root",
    )
    parser.set_defaults(run=_run)


def _run(args: Namespace) -> int:
    host.require_linux("the demo", "try volgraph rehearse SPEC, which simulates failures")
    if args.gluster:
        return demo_gluster()
    if args.tree:
        status = run(demo_tree, args.files or TREE_FILES_MAX)
    elif args.offsite:
        status = run(demo_offsite)
    elif args.unify:
        status = run(demo_unify)
    elif args.all:
        status = run(demo, args.files or FILES_MAX)
    else:
        status = run(demo_outage, args.files or OUTAGE_FILES_MAX)
    return status


def _files(text: str) -> int:
    count = int(text) if text.isdecimal() else 0
    if count < FILES_MIN:
        raise ArgumentTypeError(f"'{text}' is too few to show anything: write {FILES_MIN} or more")
    return count
