"""The subcommands, in the order of `volgraph --help`. Each command's module declares its arguments in `register`.

The other modules support the commands:

    startup      garbage collector and standard streams
    parser       argument parsers with one-line errors
    common       the event loop, shared arguments, opening specs, output and hints
    heal_output  text, JSON and progress output of `heal`
    new_program  templates for `new --program`
    pages        descriptions and reference pages of translator types
"""

from typing import NamedTuple


class Command(NamedTuple):
    module: str
    help: str
    """The summary shown in the list of commands."""


COMMANDS = {
    "check": Command("spec", "find mistakes in specs, without opening a volume"),
    "show": Command("spec", "draw the graph of a spec, or print it in another format"),
    "explain": Command("spec", "list the types of translators, or describe one with its options"),
    "new": Command("new", "make a package for a translator of your own, with its tests"),
    "ls": Command("files", "list directories"),
    "tree": Command("files", "list directories with everything below them"),
    "cat": Command("files", "print the contents of files"),
    "stat": Command("files", "print the attributes of files and directories"),
    "mkdir": Command("files", "make directories"),
    "rm": Command("files", "remove files and directories"),
    "mv": Command("files", "rename or move a file or directory within its volume"),
    "cp": Command("cp", "copy files and directories into, out of, or between volumes"),
    "df": Command("df", "show how much space volumes have"),
    "mount": Command("mount", "make a volume a directory that every program can use"),
    "unmount": Command("unmount", "take such a directory away again"),
    "serve": Command("serve", "serve volumes to other machines, until SIGTERM or SIGINT"),
    "keep": Command("keep", "stay with a volume and keep it healthy, until SIGTERM or SIGINT"),
    "status": Command("status", "say whether all is well with a volume, and what to type if not"),
    "heal": Command("heal", "bring every copy of a mirror up to date"),
    "drain": Command("rebalance", "move all files of one disk of a cluster/unify to the others"),
    "balance": Command("rebalance", "move files of a cluster/unify from full disks to emptier ones"),
    "eject": Command("eject", "let go of one disk of a mirror, so that it can be unplugged"),
    "demo": Command("demo", "show a mirror that loses one copy during a big copy, and heals"),
}

COMMAND_ALIASES = {"umount": "unmount"}
"""Maps each alias to its command."""
