"""The subcommands, in the order of `volgraph --help`. Each command's module declares its arguments in `register`.

The other modules support the commands:

    startup      garbage collector and standard streams
    parser       argument parsers with one-line errors
    common       the event loop, shared arguments, opening specs, output and hints
    heal_output  text, JSON and progress output of `heal`
    init_specs   the specs that `init` writes
    new_program  templates for `new --program`
    pages        descriptions and reference pages of translator types
"""

from typing import NamedTuple


class Command(NamedTuple):
    module: str
    help: str
    """The summary shown in the list of commands."""


COMMANDS = {
    "init": Command("init", "create a mirror, pool or tree from directories, and write its spec"),
    "check": Command("spec", "validate specs without opening their volumes"),
    "show": Command("spec", "draw the graph of a spec, or print it in another format"),
    "explain": Command("spec", "list the translator types, or describe one and its options"),
    "new": Command("new", "generate a package for a new translator, with tests"),
    "keygen": Command("keygen", "create a key file for encryption"),
    "ls": Command("files", "list directories"),
    "tree": Command("files", "list directories recursively"),
    "cat": Command("files", "print the contents of files"),
    "stat": Command("files", "print the attributes of files and directories"),
    "mkdir": Command("files", "create directories"),
    "rm": Command("files", "remove files and directories"),
    "mv": Command("files", "rename or move a file or directory within its volume"),
    "cp": Command("cp", "copy files and directories into, out of, or between volumes"),
    "trash": Command("trash", "list, restore or empty the removed and overwritten files of a volume"),
    "df": Command("df", "show the size and free space of volumes"),
    "mount": Command("mount", "mount a volume with FUSE"),
    "unmount": Command("unmount", "unmount a volume"),
    "serve": Command("serve", "export volumes over the network until SIGTERM or SIGINT"),
    "keep": Command("keep", "monitor and heal a volume until SIGTERM or SIGINT"),
    "reload": Command("reload", "apply an edited spec to a running mount, keeper or server"),
    "status": Command("status", "show the health of a volume, and the next steps if there is a problem"),
    "heal": Command("heal", "bring every replica of a mirror up to date"),
    "restore": Command("restore", "copy files, or the whole volume, back from its off-site copy"),
    "drain": Command("rebalance", "move all files of one disk of a cluster/unify to the others"),
    "balance": Command("rebalance", "move files of a cluster/unify from full disks to emptier ones"),
    "eject": Command("eject", "release one disk of a mirror or unify, so that it can be unplugged"),
    "demo": Command("demo", "demonstrate a mirror that loses a replica during a copy, and heals"),
    "completion": Command("completion", "print a completion script for bash or zsh"),
}

COMMAND_ALIASES = {"umount": "unmount"}
"""Maps each alias to its command."""
