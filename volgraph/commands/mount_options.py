"""`volgraph mount -o ro,cache=5`: mount options in the syntax of mount(8).

Options accumulate over repeated `-o`, and the later of two opposites wins. An unknown option is refused, because a
misspelt `ro` would allow writes.
"""

from __future__ import annotations

import argparse
import sys

from .arguments import seconds
from .parser import close_to

OWN = ("ro", "noexec", "sync", "dirsync", "nosymfollow", "allow_other", "cache", "wait")
OPPOSITES = {"rw": "ro", "exec": "noexec", "async": "sync", "symfollow": "nosymfollow"}
"""Each option that clears a mount flag, and that flag."""
UNSUPPORTED = ("suid", "dev", "mand", "context", "fscontext", "defcontext", "rootcontext")
"""Accepted with a warning."""
_IGNORED = """
    defaults auto noauto nofail _netdev _rnetdev user nouser users owner group comment remount silent loud helper
    uhelper fsname subtype nosuid nodev nomand default_permissions iversion noiversion
    atime noatime diratime nodiratime relatime norelatime strictatime nostrictatime lazytime nolazytime
"""
IGNORED = frozenset(_IGNORED.split())
"""Meant for mount(8) or systemd, always in effect, or decided by the file systems of the bricks."""
IGNORED_PREFIXES = ("x-", "X-")
"""As in `x-systemd.automount`."""
KNOWN = IGNORED.union(OWN, OPPOSITES, UNSUPPORTED)


def parse_options(text: str) -> list[tuple[str, float | None]]:
    """Parse one `-o` argument into names, each with its seconds if it takes any. Raise ArgumentTypeError."""
    options = []
    for each in text.split(","):
        name, _, value = each.partition("=")
        if name in KNOWN:
            options.append((name, seconds(value) if name in ("cache", "wait") else None))
        elif name and not name.startswith(IGNORED_PREFIXES):
            hint = close_to(name.replace("-", "_"), OWN) or close_to(name, KNOWN) or f": it has {', '.join(OWN)}"
            raise argparse.ArgumentTypeError(f"a mount has no option '{name}'{hint}")
    return options


def apply_options(args: argparse.Namespace) -> None:
    """Apply `args.o` to the other arguments and set `args.flags`. `rw` does not undo `--read-only`."""
    args.flags = set()
    for name, value in args.o:
        if name == "allow_other":
            args.allow_other = True
        elif name == "cache":
            args.cache = value
        elif name == "wait":
            args.wait, args.patient = value, True
        elif name in OWN:
            args.flags.add(name)
        elif name in OPPOSITES:
            args.flags.discard(OPPOSITES[name])
        elif name in UNSUPPORTED:
            print(f"warning: mount option {name} is not supported and has no effect", file=sys.stderr)
