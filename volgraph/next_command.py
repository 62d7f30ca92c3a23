"""Expanding the abbreviated commands in status text, such as `heal --accept b`, into full command lines."""

from __future__ import annotations

import re
from collections.abc import Collection, Iterator

from volgraph.graph.lazy_attrs import frozen
from volgraph.graph.translator import IN_SPEC, MAKE_WRITABLE

from .shell_words import SpecWords, quoted


@frozen
class NextCommand:
    """A suggested next step for the operator."""

    line: str
    """The command line, quoted for a shell."""
    purpose: str = ""
    """What it does, or when to run it."""
    host: str = ""
    """The host to run it on, if not this one."""


MOUNT = re.compile(r"\(to mount it: mount (.+)\)")
MOUNTED_WRONG = re.compile(r"\(to mount it right: umount (.+?); then (mount that disk at [^)]+)\)")
WRITABLE = re.compile(re.escape(MAKE_WRITABLE) + r"([^;)]+)")
IF_REFUSED = "; if it has errors, unmount it and run fsck, or copy it to a new disk with cp -a"
"""The kernel remounts a disk with errors read-only, and may refuse to undo that."""
FIRST = "first, if the disk has errors:"
"""Commands with this prefix are listed first, because any write may finish off the disk."""
HANGS = re.compile(r"the server on ([^\s)]+) hangs")
GLUSTER = re.compile(
    r"to (start it|find its process|let this client in|allow changes): "
    r"(gluster volume [a-z]+ [\w-]+ [\w.-]+(?: on| off)?)",
    re.ASCII,
)
GLUSTER_DOES = {
    "start it": "on a server of the cluster: starts the bricks that do not run; a lost disk needs replace-brick",
    "find its process": "on a server of the cluster: shows the pid of the brick that hangs; kill it, then start it",
    "let this client in": "on a server of the cluster: lets clients call from any port, after a stop and a start",
    "allow changes": "on a server of the cluster: lets clients change the volume, unless features.worm is on",
}
LEFT_OUT = re.compile(r"(\S+) is (?:missing in the|not in this) spec")
OLDER_DISK = ("bring this one up to date", "joins them", "an older state of itself")
"""Phrases that identify a previously used disk, which may have files that the volume has since deleted."""
HAS_SUCCESSOR = "another disk has taken its place"
BEHIND = re.compile(r"misses changes that (.+?) has: bring that back")
IN_SHORT = re.compile(r"(?<!volgraph )\bheal --(?:(?:accept|forget) [^\s);,]+(?: --join)?|verify\b|adopt\b)")
SERVER = re.compile(r"start the server on ([^\s)]+)")


def spelled_out(advice: str, spec: SpecWords) -> str:
    """Return the advice with each abbreviated command written out in full."""
    advice = HANGS.sub(r"\g<0>: `volgraph serve SPEC` on that machine names the process, and what helps", advice)
    return IN_SHORT.sub(lambda found: spec.command(*found[0].split()), advice)


def commands_in(advice: str, names: Collection[str], spec: SpecWords) -> Iterator[NextCommand]:
    """Yield the commands that a piece of advice calls for. `names` are the replicas it may refer to."""
    for point in MOUNT.findall(advice):
        yield NextCommand(f"mount {quoted(point)}", "brings the disk back")
    for point, then in MOUNTED_WRONG.findall(advice):
        yield NextCommand(f"umount {quoted(point)}", f"takes the disk away from the wrong place: then {then}")
    for point in dict.fromkeys(WRITABLE.findall(advice)):
        yield NextCommand(f"mount -o remount,rw {quoted(point)}", f"makes the disk writable{IF_REFUSED}")
    for purpose, command in dict.fromkeys(GLUSTER.findall(advice)):
        yield NextCommand(command, GLUSTER_DOES[purpose])
    for host in dict.fromkeys(SERVER.findall(advice)):
        yield NextCommand("volgraph serve SPEC", f"on {host}: starts the server; SPEC is its own spec", host)
    for host in dict.fromkeys(HANGS.findall(advice)):
        purpose = f"on {host}: names the process that hangs, and what helps; SPEC is the server's own spec"
        yield NextCommand("volgraph serve SPEC", purpose, host)
    for copy in dict.fromkeys(BEHIND.findall(advice)):
        yield NextCommand(
            spec.command("status"), f"when the disk or server of {copy} is back: shows whether all is well"
        )
        if " " not in copy:
            lost = f"only if {copy} is lost for good, and with it what it alone has"
            yield NextCommand(spec.command("heal", "--forget", copy), lost)
    if IN_SPEC in advice:
        yield NextCommand(spec.command("status"), "when the spec is corrected: shows whether that was all")
    for name in (*names, *LEFT_OUT.findall(advice)):
        if _says(advice, f"heal --accept {name} --join"):
            yield NextCommand(spec.command("heal", "--accept", name, "--join"), f"joins the files of {name} with these")
        elif _says(advice, f"in its place: heal --accept {name}"):
            yield NextCommand(spec.command("heal", "--accept", name), "only if the old disk is lost for good")
        elif _says(advice, f"keep its files: heal --accept {name}"):
            yield NextCommand(spec.command("heal", "--accept", name), f"gives {name} an id of its own; its files stay")
        elif _says(advice, f"if it is a clone: heal --accept {name}"):
            yield NextCommand(spec.command("heal", "--accept", name), f"only if {name} has a disk of its own")
        elif _says(advice, f"only if it was replaced: heal --accept {name}"):
            purpose = f"only if the disk of {name} was replaced: fills the new one from the other copies"
            yield NextCommand(spec.command("heal", "--accept", name), purpose)
        elif _says(advice, f"heal --accept {name}") and any(words in advice for words in OLDER_DISK):
            purpose = f"brings {name} up to date; files that only it has come back, also if they were deleted since"
            if HAS_SUCCESSOR in advice:
                purpose = f"only if this disk is to take the other one's place, else the spec is old: {purpose}"
            yield NextCommand(spec.command("heal", "--accept", name), purpose)
        elif _says(advice, f"heal --accept {name}"):
            yield NextCommand(spec.command("heal", "--accept", name), f"fills {name} from the other copies")
        if _says(advice, f"heal --forget {name}"):
            yield NextCommand(spec.command("heal", "--forget", name), f"only if {name} is lost for good")
        if _says(advice, f"drain {name} saves its files"):
            saves = f"{FIRST} copies the files of {name} to the other disks"
            yield NextCommand(f"{spec.command('drain')} {quoted(name)}", saves)
        if _says(advice, f"drain {name} empties it"):
            yield NextCommand(f"{spec.command('drain')} {quoted(name)}", f"moves all files of {name} to the others")
        if _says(advice, f"drain --undo {name}"):
            yield NextCommand(f"{spec.command('drain', '--undo')} {quoted(name)}", f"if {name} is to stay")
    if _says(advice, "heal --verify"):
        yield NextCommand(spec.command("heal", "--verify"), "compares all files, and gives each copy what it lacks")
    if _says(advice, "heal --adopt"):
        yield NextCommand(
            spec.command("heal", "--adopt"), "for a new pool, or if the disk with the names is lost for good"
        )
    if _says(advice, "heal lists them"):
        yield NextCommand(spec.command("heal"), "lists the lost files, and the command that removes their names")
    if _says(advice, "heal shows both"):
        yield NextCommand(spec.command("heal"), "shows the versions, and the command that keeps each")
    if _says(advice, "heal copies and removes what differs"):
        yield NextCommand(spec.command("heal"), "copies what is missing, and removes surplus copies last")
    if _says(advice, "balance gives them more"):
        yield NextCommand(spec.command("balance"), "moves these files to the disks of their pattern")
    if _says(advice, "heal goes on"):
        yield NextCommand(spec.command("heal"), "goes on")


def _says(advice: str, command: str) -> bool:
    """Return whether the advice contains this command, and not just one for a replica with a longer name."""
    return re.search(rf"{re.escape(command)}(?=[ );]|$)", advice) is not None
