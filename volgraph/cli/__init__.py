"""The subcommands, in the order of `volgraph --help`. Each command's module declares its arguments in `register`.

The other modules support the commands:

    main         the entry point: dispatch, errors and the exit status
    startup      garbage collector and standard streams
    parser       argument parsers with one-line errors
    common       the event loop, shared arguments, opening specs, output and hints
    heal_output  text, JSON and progress output of `heal`
    heal_wait    `heal --until-healthy`
    init_files   the files that `init` writes, and the steps that start their servers
    init_format  formatting the bricks of a spec
    init_import  reconstructing a lost spec from its bricks
    init_local   the checks of `init` on local directories
    init_specs   the specs that `init` writes
    new_program  templates for `new --program`
    pages        descriptions and reference pages of translator types
    stored_mode  which mirrors their bricks keep from being strict
    tolerance    which failures a stack outlives
"""

from typing import NamedTuple


class Command(NamedTuple):
    module: str
    help: str
    """The summary shown in the list of commands."""


GROUPS = {
    "set up a volume": {
        "init": Command("init", "create a mirror, pool or tree from directories, and write its spec"),
        "check": Command("spec", "validate specs without opening their volumes"),
        "show": Command("spec", "draw the graph of a spec, or print it in another format"),
        "explain": Command("spec", "list the translator types, or describe one and its options"),
        "rehearse": Command("rehearse", "simulate failures, and show what a spec survives"),
        "convert": Command("convert", "convert stored mirrors to the strict protocol, or back"),
        "keygen": Command("keygen", "create a key file for encryption"),
        "renew": Command("deploy.renew", "renew the certificates that init wrote, or change a volume's servers"),
    },
    "run a volume": {
        "mount": Command("mount", "mount a volume with FUSE"),
        "unmount": Command("unmount", "unmount a volume"),
        "serve": Command("serve", "export volumes over the network until SIGTERM or SIGINT"),
        "keep": Command("keep", "monitor and heal a volume until SIGTERM or SIGINT"),
        "reload": Command("reload", "apply an edited spec to a running mount, keeper or server"),
    },
    "work with files": {
        "ls": Command("files", "list directories"),
        "tree": Command("files", "list directories recursively"),
        "cat": Command("files", "print the contents of files"),
        "stat": Command("files", "print the attributes of files and directories"),
        "mkdir": Command("files", "create directories"),
        "rm": Command("files", "remove files and directories"),
        "mv": Command("files", "rename or move a file or directory within its volume"),
        "cp": Command("cp", "copy files and directories into, out of, or between volumes"),
        "df": Command("df", "show the size and free space of volumes"),
        "watch": Command("watch", "print the paths that any client may have changed, until stopped"),
    },
    "check and repair": {
        "status": Command("status", "show the health of a volume, and the next steps if there is a problem"),
        "top": Command("top", "show the live traffic and latency of a mount, keeper or server"),
        "heal": Command("heal", "bring every replica of a mirror up to date"),
        "scrub": Command("heal", "compare all files of all replicas, and repair what differs"),
        "resolve": Command("heal", "choose the version that wins a conflict"),
        "versions": Command("versions", "list or discard conflict copies"),
    },
    "recover files": {
        "trash": Command("trash", "list, restore or empty the removed and overwritten files of a volume"),
        "restore": Command("restore", "copy files, or the whole volume, back from its off-site copy"),
        "lost": Command("heal", "list or discard the files of a pool that no disk has"),
    },
    "add, replace and remove disks": {
        "accept": Command("heal", "start using a new, replaced or restored disk"),
        "adopt": Command("heal", "add the files that are already on a pool's disks to the pool"),
        "balance": Command("rebalance", "move files of a cluster/unify from full disks to emptier ones"),
        "drain": Command("rebalance", "move all files of one disk of a cluster/unify to the others"),
        "eject": Command("eject", "release one disk of a mirror or unify, so that it can be unplugged"),
        "forget": Command("heal", "permanently remove a replica or disk from a volume"),
    },
    "learn and extend": {
        "demo": Command("demo", "demonstrate a mirror that loses a replica during a copy, and heals"),
        "new": Command("new", "generate a package for a new translator, with tests"),
        "completion": Command("completion", "print a completion script for bash or zsh"),
    },
}
"""The commands by task."""

COMMANDS = {name: command for group in GROUPS.values() for name, command in group.items()}

SERVICES = ("mount", "serve", "keep")
"""The commands that run until they are stopped. They write a log."""
JOBS = ("heal", "scrub", "resolve", "accept", "adopt", "forget", "balance", "drain", "restore", "convert", "cp")
"""The other commands that may run for hours. They write a log on request."""

COMMAND_ALIASES = {"umount": "unmount"}
"""Maps each alias to its command."""
