"""`Health`: a verdict on a volume, with the commands that fix its problems.

The verdict depends only on the node states. So a process that received them from the owner reaches the same verdict,
while naming the spec as its own user did.
"""

from __future__ import annotations

import math
import re
from collections import deque
from collections.abc import Callable, Collection, Iterator, Sequence
from time import localtime, strftime, time
from typing import TYPE_CHECKING, Any, Literal, TypeAlias, get_args

from volgraph.graph._attrs import frozen
from volgraph.graph.translator import ELSEWHERE, FIRST_RELEASE, IN_SPEC, MAKE_WRITABLE

from ..diagnosis import DownNode, why_down
from ..sharing import state_of
from ..status import (
    NOT_USED_YET,
    READ_ONLY,
    UNIFY,
    Fields,
    HealProgress,
    NodeStatus,
    missed,
    node_as_json,
    node_from_json,
    unreadable,
)
from ..text import SpecWords, human, quoted

if TYPE_CHECKING:
    from volgraph.graph import Graph

# --- suggested commands -----------------------------------------------------------------------------------------------
# Status text abbreviates commands, as in `heal --accept b`. These functions expand them into full command lines.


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
ABBREVIATED_COMMAND = re.compile(r"(?<!volgraph )\bheal --(?:(?:accept|forget) [^\s);,]+(?: --join)?|verify\b|adopt\b)")
SERVER = re.compile(r"start the server on ([^\s)]+)")


def expand_commands(advice: str, spec: SpecWords) -> str:
    """Return the advice with each abbreviated command written out in full."""
    advice = HANGS.sub(r"\g<0>: `volgraph serve SPEC` on that machine names the process, and what helps", advice)
    return ABBREVIATED_COMMAND.sub(lambda found: spec.command(*found[0].split()), advice)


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


# --- the verdict ------------------------------------------------------------------------------------------------------

Verdict: TypeAlias = Literal["healthy", "degraded", "healing", "conflicts", "down"]
"""In order of increasing severity. If several apply, the most severe wins."""
VERDICTS: tuple[Verdict, ...] = get_args(Verdict)
FULL = "full"
"""The entry in `NodeStatus.health` for a brick whose disk is full."""


@frozen
class Health:
    """The health of a volume, as returned by `Volume.health`.

    `verdict` is healthy, degraded, healing, conflicts or down. `sentence` summarises the findings for the user. `tree`
    is the status of the top node and everything below it. `commands` are the suggested next steps.
    """

    verdict: Verdict
    sentence: str
    tree: NodeStatus
    commands: tuple[NextCommand, ...] = ()

    def __str__(self) -> str:
        """Return the text that `volgraph status` prints."""
        from volgraph.graph.render import Strokes

        from .render import lines_of

        return "\n".join(lines_of(self, Strokes()))

    @property
    def progress(self) -> HealProgress | None:
        """The combined progress of all running heals, or None if there are none."""
        return progress_of(self.tree)

    @property
    def healed_at(self) -> float | None:
        """When the last heal ended, in seconds since the epoch, or None if unknown."""
        return max((node.healed_at for node in with_served(self.tree) if node.healed_at is not None), default=None)

    @property
    def compared_at(self) -> float | None:
        """The oldest time at which a mirror was last fully compared, or None if unknown for any mirror."""
        times = [node.compared_at for node in with_served(self.tree) if node.is_mirror]
        known = [time for time in times if time is not None]
        return min(known) if known and len(known) == len(times) else None

    def as_json(self) -> dict[str, Any]:
        """Return a JSON value with the keys of the top node, plus `verdict`, `sentence` and `commands`."""
        commands = [{"line": each.line, "purpose": each.purpose} for each in self.commands]
        return {**node_as_json(self.tree), "verdict": self.verdict, "sentence": self.sentence, "commands": commands}

    @classmethod
    def from_json(cls, told: object) -> Health:
        """Decode the output of `as_json`, possibly from another process. Raise EPROTO if it is malformed."""
        fields = Fields.of(told)
        verdict = fields.get("verdict", str, None)
        if verdict not in VERDICTS:
            raise unreadable("a verdict", verdict)
        commands = [Fields(each) for each in fields.all("commands", dict)]
        try:
            tree = node_from_json(told)
        except RecursionError:
            raise unreadable("a tree of this depth", "") from None
        return cls(
            verdict,
            fields.get("sentence", str, verdict),
            tree,
            tuple(NextCommand(each.get("line", str, ""), each.get("purpose", str, "")) for each in commands),
        )


async def health_of(graph: Graph, spec: str = "SPEC", options: Sequence[str] = ()) -> Health:
    """Query every node of a running graph, or the owner of its bricks, and return the health.

    `spec` and `options` (such as `--set`) appear in the suggested commands, and should be as the user gave them.
    """
    return judged(await state_of(graph), SpecWords(spec, options))


def judged(tree: NodeStatus, spec: SpecWords) -> Health:
    """Derive the health from a status tree."""
    findings = sorted(_findings(tree, spec), key=lambda each: VERDICTS.index(each.verdict), reverse=True)
    if not findings:
        return Health("healthy", "healthy", tree)
    verdict, words = findings[0].verdict, "; ".join(dict.fromkeys(each.words for each in findings))
    if verdict == "healthy":
        sentence = f"{verdict}; {words}"
    else:
        sentence = words if verdict in ("healing", "conflicts") else f"{verdict}: {words}"
    commands = dict[object, NextCommand]()
    for each in (command for found in findings for command in found.commands):
        commands.setdefault(each if each.host else each.line, each)  # the same line may be needed on several hosts
    in_order = sorted(commands.values(), key=lambda each: not each.purpose.startswith(FIRST))
    if any(" --accept " in each.line for each in in_order):  # `--adopt` is refused while a disk is quarantined
        in_order.sort(key=lambda each: " --adopt " in each.line)
    return Health(verdict, sentence, tree, tuple(in_order))


def nodes_of(tree: NodeStatus) -> list[NodeStatus]:
    """Return each node of one graph once, top down, excluding the volumes behind servers."""
    found, todo = dict[str, NodeStatus](), deque([tree])
    while todo:
        node = todo.popleft()
        if node.name not in found:
            found[node.name] = node
            todo += node.children
    return list(found.values())


def with_served(tree: NodeStatus) -> list[NodeStatus]:
    """Like `nodes_of`, but include the volumes behind servers."""
    found = nodes_of(tree)
    for node in found:  # the list grows during iteration
        found += nodes_of(node.behind) if node.behind is not None else ()
    return found


def is_tiered(tree: NodeStatus) -> bool:
    """True if a child of a mirror is a mirror too, in this process or behind a server."""
    children = [child for node in nodes_of(tree) if node.is_mirror for child in node.children]
    return any((child.behind or child).is_mirror for child in children)


def progress_of(tree: NodeStatus) -> HealProgress | None:
    """Return the combined progress of all running heals, or None."""
    at_work = [node.progress for node in with_served(tree) if node.progress is not None]
    if not at_work:
        return None
    left = [each.seconds_left for each in at_work if each.seconds_left is not None]
    return HealProgress(
        done=sum(each.done for each in at_work),
        total=sum(each.total for each in at_work),
        seconds_left=max(left) if len(left) == len(at_work) else None,
        begun=sum(each.begun for each in at_work),
        bytes=sum(each.bytes for each in at_work),
        fills=any(each.fills for each in at_work),
    )


# --- findings --------------------------------------------------------------------------------------------------------


@frozen
class Finding:
    """One problem or pending operator decision, with the commands that address it."""

    verdict: Verdict
    words: str
    commands: tuple[NextCommand, ...] = ()


def _findings(tree: NodeStatus, spec: SpecWords) -> Iterator[Finding]:
    """Yield the findings for a status tree, starting at the top."""
    nodes = nodes_of(tree)
    names = [node.name for node in nodes]

    def found(words: str, advice: str, *commands: NextCommand) -> Finding:
        return Finding("degraded", words, (*commands_in(advice, names, spec), *commands))

    balance = NextCommand(spec.command("balance"), "moves files from full disks to those with room")
    pooled = {part.name for node in nodes if node.type in UNIFY for child in node.children for part in nodes_of(child)}
    if tree.state != "up":
        why = _why_down(nodes)
        yield Finding(
            "down",
            why.replace(IN_SPEC, f"in {spec.name}"),
            (
                *_reconnect_hint(nodes, spec),
                *_rebuild_namespace_hint(nodes, spec),
                *commands_in(why, names, spec),
                *_without_dead_servers(nodes, spec),
                *_rescue_hint(nodes, spec),
                *(_takes_back(node, spec) for node in nodes if not node.children and _is_ejected(node)),
            ),
        )
    if conflicts := _count_over_tree(tree, lambda node: node.conflicts):
        look = NextCommand(spec.command("heal", "--info"), "shows the versions, and the command that keeps each")
        yield Finding("conflicts", _counted(conflicts, "conflict"), (look,))
    if versions := _count_over_tree(tree, lambda node: node.versions):
        # A conflict copy may be newer than its file, so the command that discards them all is shown only after the
        # list.
        look = NextCommand(spec.command("heal", "--versions"), "lists them, and says how to keep one or the other")
        yield Finding("healthy", conflict_copies_notice(versions), (look,))
    for node in nodes:
        if node.progress is not None:
            if full := [child.name for child in node.children if _is_full(child)]:  # no time estimate is possible
                words = f"{node.name} heals, and {' and '.join(full)} {'has' if len(full) == 1 else 'have'} no room"
                yield found(words, "", _free_space_hint(spec), NextCommand(spec.command("heal"), "when there is room"))
            elif node.progress.fills:
                yield Finding("healing", f"healing, {_counted(node.progress.done, 'object')} so far")
            else:
                yield Finding("healing", f"healing {node.progress.percent} %{_time_left(node.progress)}")
        yield from _replica_findings(node, spec, found)
        if node.type in UNIFY and (full := [each.name for each in nodes_of(node) if _is_nearly_full(each)]):
            words = f"{' and '.join(full)} {'is' if len(full) == 1 else 'are'} full: new files go to other disks"
            yield Finding("healthy", words, (balance,))
        told = [child.kept_out for child in node.children if child.kept_out]
        for warning in node.health:
            if warning.startswith(NOT_USED_YET):
                wait = "in some seconds: stop no server before; if it stays, see that all clients reach that copy"
                yield found(f"{node.name}: {warning}", "", NextCommand(spec.command("status"), wait))
            elif warning == FIRST_RELEASE:
                yield Finding("healthy", f"{node.name} is {warning}: update that server before you add or replace one")
            elif warning != missed(node.misses) and not any(why in warning for why in told):
                verify = NextCommand(spec.command("heal", "--verify"), "compares all files")
                words = f"{node.name}: {warning}" if node.children else f"{node.name} is {warning}"
                room = [balance, _free_space_hint(spec)] if node.name in pooled else [_free_space_hint(spec)]
                room *= tree.state == "up"  # else nothing can be removed or moved
                helps = {"suspect": [verify], FULL: room, READ_ONLY: list(_remount_hint(node))}
                yield found(words, warning, *helps.get(warning, ()))
        if node.behind is not None:
            yield from _at_server(node, node.behind, spec)


def _count_over_tree(node: NodeStatus, count: Callable[[NodeStatus], int]) -> int:
    """Total a count over a tree. Nested mirrors may count the same file, so take the larger; siblings add up."""
    return max(count(node), sum(_count_over_tree(child, count) for child in node.children))


def _at_server(client: NodeStatus, served: NodeStatus, spec: SpecWords) -> Iterator[Finding]:
    """Report the findings of a served volume, each command with the machine to run it on.

    Heals and changes of files go through this client's spec, so that the mirrors above see them. Decisions about the
    replicas behind a server need that server's spec. The commands for a plain brick come from the mirror above it.
    """
    there = spec_at_server(served)
    anywhere = [("status",), ("heal",), ("heal", "--verify"), ("heal", "--versions")]
    from_here = {there.command(*words): spec.command(*words) for words in anywhere}
    from_here[_free_space_hint(there).line] = _free_space_hint(spec).line
    has_cluster = any(node.is_mirror or len(node.children) > 1 for node in with_served(served))

    def placed(command: NextCommand) -> NextCommand:
        if command.host:
            return command
        if command.line in from_here:
            return NextCommand(from_here[command.line], command.purpose)
        return on_server(client, command)

    for each in _findings(served, there):
        words = each.words if each.verdict == "healthy" else f"{each.words}, at the server of {client.name}"
        yield Finding(each.verdict, words, tuple(map(placed, each.commands)) if has_cluster else ())


def spec_at_server(served: NodeStatus) -> SpecWords:
    """Return how a command on the server names this volume. Older servers do not report their spec, and their commands
    need `--top`."""
    return SpecWords(served.spec[0], served.spec[1:]) if served.spec else SpecWords("SPEC", ("--top", served.name))


def on_server(client: NodeStatus, command: NextCommand) -> NextCommand:
    """Return the command, marked to be run on the machine that `client` is connected to."""
    host = re.sub(r":[0-9]+$", "", client.server) or f"the server of {client.name}"
    unnamed = "; SPEC is the server's own spec" if command.line.endswith(" SPEC") else ""
    return NextCommand(command.line, f"on {host}: {command.purpose}{unnamed}", host)


def commands_for_servers(tree: NodeStatus, spec: SpecWords) -> list[NextCommand]:
    """Return the next steps for the replicas behind servers that have to be run on other machines."""
    found = [each for node in nodes_of(tree) if node.behind for each in _at_server(node, node.behind, spec)]
    return list(dict.fromkeys(command for each in found for command in each.commands if command.host))


def _why_down(nodes: Sequence[NodeStatus]) -> str:
    down = [node for node in reversed(nodes) if node.state != "up"]
    forgotten = f"it was forgotten: delete its name {IN_SPEC}"
    return why_down(
        DownNode(node.name, node.reason or "down", forgotten if _is_forgotten(node) else node.way_back) for node in down
    )


def _is_forgotten(copy: NodeStatus) -> bool:
    return copy.state == "down" and "forgotten" in copy.kept_out


def _without_dead_servers(nodes: Sequence[NodeStatus], spec: SpecWords) -> Iterator[NextCommand]:
    """Suggest forgetting dead servers, for a mirror that has a complete replica but no quorum."""
    for node in nodes:
        if node.is_mirror and node.state != "up" and any(c.state == "up" and not c.kept_out for c in node.children):
            for child in node.children:
                if child.state == "down" and not child.kept_out and SERVER.search(remedies(child)):
                    lost = f"only if the server of {child.name} is lost for good: then leave it out of {spec.name}"
                    yield NextCommand(spec.command("heal", "--forget", child.name), lost)


def _rescue_hint(nodes: Sequence[NodeStatus], spec: SpecWords) -> Iterator[NextCommand]:
    """Suggest copying the files off a read-only disk. A mirror will not use it, but it may be the last one."""
    for node in nodes:
        for child in node.children if node.is_mirror and node.state != "up" else ():
            if MAKE_WRITABLE in child.way_back:
                saves = f"copies the files of {child.name} to a new FOLDER, also if its disk stays read-only"
                yield NextCommand(spec.command("cp", "-r", "--copy", child.name, path="/", after="FOLDER"), saves)


def _reconnect_hint(nodes: Sequence[NodeStatus], spec: SpecWords) -> Iterator[NextCommand]:
    """Suggest bringing back the offline replica that could fill a quarantined one.

    This is listed first, because forgetting that replica instead would lose every file that the other lacks.
    """
    from volgraph.translators.cluster.afr.membership.identity import UNKNOWN
    from volgraph.translators.cluster.afr.membership.outdated import NOT_COMPLETE

    for node in nodes:
        away = [child for child in node.children if child.state == "down" and not child.kept_out]  # not forgotten
        for child in node.children if away else ():
            back = "; ".join(f"bring {each.name} back ({remedies(each) or each.reason})" for each in away)
            if child.kept_out.startswith(NOT_COMPLETE):
                yield NextCommand(spec.command("heal"), f"first {back}: then this finishes {child.name}")
            elif child.kept_out.startswith(UNKNOWN):
                yield NextCommand(spec.command("status"), f"first {back}: then this says what {child.name} needs")


def _rebuild_namespace_hint(nodes: Sequence[NodeStatus], spec: SpecWords) -> Iterator[NextCommand]:
    """Suggest rebuilding a unify's lost namespace. A running client will not adopt an empty directory."""
    for node in nodes:
        if node.type in UNIFY and node.children and may_be_new(names := node.children[-1]):
            lost = f"only if the disk of {names.name} is lost for good: first unmount, and end all programs that use it"
            yield NextCommand(spec.command("heal", "--adopt"), lost)


def missing_children(tree: NodeStatus) -> list[tuple[NodeStatus, NodeStatus]]:
    """Return (parent, child) for each down or silent child of a cluster that is up, except forgotten ones."""
    clusters = [node for node in nodes_of(tree) if len(node.children) > 1 and node.state == "up"]
    return [(node, child) for node in clusters for child in node.children if child.state != "up" and not child.kept_out]


def remedies(away: NodeStatus) -> str:
    """Return the remedies for an offline node and those below it."""
    return "; ".join(dict.fromkeys(each.way_back for each in nodes_of(away) if each.state != "up" and each.way_back))


def _replica_findings(node: NodeStatus, spec: SpecWords, found: Callable[..., Finding]) -> Iterator[Finding]:
    """Yield findings for a cluster's children that are offline, quarantined or stale."""
    heal = spec.command("heal")
    if node.is_mirror and (words := _space_quorum_finding(node)):
        yield found(words, "", _free_space_hint(spec))
    for child in node.children if len(node.children) > 1 else ():
        what = f"{'copy' if node.is_mirror else 'part'} {child.name}"
        if child.state != "up" and node.state == "up":
            since = "" if child.away_since is None else f" since {moment(child.away_since)}"
            way_back = child.way_back.replace(IN_SPEC, f"in {spec.name}")
            why = f" ({'; '.join(filter(None, (child.reason, way_back)))})" if child.reason else ""
            # If the remedy is a spec edit, waiting does not help, and the message says what does.
            comes_back = way_back == child.way_back or ELSEWHERE in child.way_back
            again = [NextCommand(heal, f"when {child.name} is back")] if node.is_mirror and comes_back else []
            if node.is_mirror and _was_replaced(child):  # the new directory is checked within seconds
                again = [
                    NextCommand(spec.command("status"), f"in a moment: tells whether {child.name} has its own disk")
                ]
            if child.kept_out:  # a heal would skip it
                why = f" (it was forgotten: leave it out of {spec.name})"
                again = [NextCommand(spec.command("heal", "--accept", child.name), f"if {child.name} is found again")]
            if node.is_mirror and may_be_new(child):
                again.append(fills_new_disk(child, spec))
            if node.type in UNIFY and (may_be_new(child) or _was_replaced(child)):
                takes = "uses the disk that is there now: only if the old one is lost for good"
                again.append(NextCommand(spec.command("heal", "--accept", child.name), takes))
            if _is_ejected(child):
                again.append(_takes_back(child, spec))
            about = "" if child.kept_out else f"{child.reason} {remedies(child)}"
            yield found(f"{what} is away{since}{why}", about, *again)
            if not child.kept_out:
                yield from _may_be_newer(node, child)
        elif child.kept_out and node.state != "up" and child.kept_out in node.reason:
            continue  # already part of the mirror's down reason
        elif child.kept_out:
            yield from _kept_out(node, child, what, spec)
        elif child.damaged and node.progress is None:
            yield found(f"{what} {damaged_on_disk(child.damaged)}", "", *_repairs(child, spec))
        elif child.misses and node.progress is None:
            behind = f"{what} misses {_counted(child.misses, 'object')}"
            if child.removes:
                behind += (
                    f", and has {_counted(child.removes, 'name')} that the volume has removed: a heal removes these"
                )
            if any(_remount_hint(child)):
                yield found(behind, "", *_remount_hint(child), NextCommand(heal, f"when {child.name} can be written"))
                continue
            short = _bytes_lacking(child)
            if short > 0:
                behind += f", and its disk lacks {human(short)} of room"
            if short > 0 or _is_full(child):
                yield found(behind, "", _free_space_hint(spec), NextCommand(heal, f"when {child.name} has room"))
            else:
                yield found(behind, "", NextCommand(heal, "brings it up to date"))
    if node.unfinished and node.progress is None:
        changed = _counted(node.unfinished, "object")
        if full := [child.name for child in node.children if _is_full(child)]:
            words = f"{node.name}: {' and '.join(full)} had no room while a program changed {changed}"
            yield found(words, "", _free_space_hint(spec), NextCommand(heal, "when there is room"))
        else:
            ended = f"{node.name}: a change of {changed} was cut off"
            yield found(ended, "", NextCommand(heal, "makes the copies equal again"))


def _kept_out(node: NodeStatus, child: NodeStatus, what: str, spec: SpecWords) -> Iterator[Finding]:
    """Yield the findings for a quarantined child.

    If its directory is unrecognised, the disk may just be unmounted. Mounting is then suggested first, because
    accepting would create a new replica on the system disk and leave newer files offline.
    """
    from volgraph.translators.cluster.afr.membership.identity import UNKNOWN

    commands = tuple(commands_in(child.kept_out, [child.name], spec))
    if node.state == "up" and child.kept_out.startswith(UNKNOWN):
        commands = NextCommand(spec.command("heal"), f"when the disk of {child.name} is mounted"), *commands
    yield Finding("degraded", f"{what} is kept out: {child.kept_out}", commands)
    yield from _may_be_newer(node, child)


def _may_be_newer(node: NodeStatus, child: NodeStatus) -> Iterator[Finding]:
    if child.may_be_newer and not _is_empty(node):
        left = " and ".join(each.name for each in node.children if each.state == "up" and not each.kept_out)
        yield Finding("degraded", f"work goes on; {newer_files_warning(child.name, left, node.last_change)}")


def _is_empty(mirror: NodeStatus) -> bool:
    from volgraph.translators.cluster.afr.membership.reconfigure import MAY_HAVE_ALL

    return any(MAY_HAVE_ALL in warning for warning in mirror.health)


def _bytes_lacking(copy: NodeStatus) -> int:
    """Return how many more free bytes a replica needs for its pending heals."""
    return 0 if copy.free is None else max(copy.lacks - copy.free, 0)


def _is_full(copy: NodeStatus) -> bool:
    return any(FULL in each.health or each.free == 0 for each in with_served(copy))


def _space_quorum_finding(mirror: NodeStatus) -> str:
    """Describe a mirror in which full and offline replicas leave no majority for new files, or return "".

    A mirror of two replicas can continue with one.
    """
    up = [copy for copy in mirror.children if copy.state == "up" and not copy.kept_out]
    full = [copy.name for copy in up if _is_full(copy) or _is_nearly_full(copy) or _bytes_lacking(copy) > 0]
    away = [copy.name for copy in mirror.children if copy not in up]
    if len(mirror.children) < 3 or not full or not away or len(up) - len(full) > len(mirror.children) // 2:
        return ""
    return (
        f"programs may get 'No space left on device', as {' and '.join(full)} {'is' if len(full) == 1 else 'are'} full"
        f" and {' and '.join(away)} {'is' if len(away) == 1 else 'are'} away"
    )


def _is_nearly_full(disk: NodeStatus) -> bool:
    """Return whether a disk has under 1% free. One that reports `FULL` itself gets a separate finding."""
    return disk.free is not None and disk.free * 100 < (disk.size or 0) and FULL not in disk.health


def _remount_hint(copy: NodeStatus) -> Iterator[NextCommand]:
    """Yield the command that remounts a read-only disk, which may be on a server."""
    for each in with_served(copy):
        if READ_ONLY in each.health and (point := each.way_back.partition(MAKE_WRITABLE)[2]):
            where = ", on its server" if copy.behind is not None else ""
            does = f"makes the disk of {copy.name} writable{where}{IF_REFUSED}"
            yield NextCommand(f"mount -o remount,rw {quoted(point)}", does)


def _repairs(copy: NodeStatus, spec: SpecWords) -> Iterator[NextCommand]:
    unmounted = f"repairs the disk of {copy.name}, while it is not mounted; DEVICE is its name, as lsblk shows it"
    yield NextCommand("fsck -f DEVICE", unmounted)
    yield NextCommand(spec.command("heal"), f"when the disk is mounted again: gives {copy.name} these files anew")


def _free_space_hint(spec: SpecWords) -> NextCommand:
    """Suggest `volgraph rm`. Deleting on the brick frees nothing, as `.glusterfs` holds a second link."""
    return NextCommand(spec.command("rm", path="/PATH"), "makes room: PATH is a file that you can spare")


def may_be_new(copy: NodeStatus) -> bool:
    """Return whether an offline replica's disk may have been replaced by a new one."""
    from volgraph.translators.storage.posix.disk.diagnose import EMPTY_DISK, NO_COPY

    return NO_COPY in copy.reason or EMPTY_DISK in remedies(copy)


def fills_new_disk(copy: NodeStatus, spec: SpecWords) -> NextCommand:
    purpose = f"if it is a new disk: fills {copy.name} from the other copies"
    return NextCommand(spec.command("heal", "--accept", copy.name), purpose)


def _was_replaced(part: NodeStatus) -> bool:
    from volgraph.translators.storage.posix.disk.health import REPLACED

    return REPLACED in part.reason


def _takes_back(copy: NodeStatus, spec: SpecWords) -> NextCommand:
    return NextCommand(f"{spec.command('eject', '--undo')} {quoted(copy.name)}", "if its disk stays in")


def _is_ejected(copy: NodeStatus) -> bool:
    from volgraph.translators.storage.posix.disk.lockfile import EJECTED

    return EJECTED in copy.reason


# --- formatting ------------------------------------------------------------------------------------------------------


def newer_files_warning(away: str, here: str, since: float | None) -> str:
    """Word the warning that an offline replica may have newer files.

    The online replicas cannot know what it was sent since they were last together; only the operator knows whether it
    was used. The time identifies the period in question.
    """
    when = "" if since is None else f" since {moment(since)}"
    return f"if {away} was used without {here}{when}, it has newer files: bring it back first"


def damaged_on_disk(paths: Sequence[str]) -> str:
    """`cannot read /x.jpg and 2 more: its file system is damaged`"""
    more = f" and {len(paths) - 1:,} more" if len(paths) > 1 else ""
    return f"cannot read {paths[0]}{more}: its file system is damaged"


def conflict_copies_notice(count: int) -> str:
    """Describe the conflict copies that heals have saved."""
    return (
        "1 other version of a file waits for your decision"
        if count == 1
        else f"{count:,} other versions of files wait for your decision"
    )


def _counted(count: int, what: str) -> str:
    return f"{count:,} {what}{'' if count == 1 else 's'}"


def _time_left(progress: HealProgress) -> str:
    return "" if progress.seconds_left is None else f", {duration(progress.seconds_left)} left"


def duration(seconds: float) -> str:
    """Format a duration as `20 s`, `3 min`, `5 h` or `2 days`, rounded up so that estimates err on the long side."""
    for unit, size, least in (("days", 86400, 172800), ("h", 3600, 7200), ("min", 60, 60)):
        if seconds > least:
            return f"{math.ceil(seconds / size)} {unit}"
    return f"{math.ceil(seconds)} s"


def moment(seconds: float) -> str:
    """Format a local time as `14:03` if it is today, otherwise as `2025-12-31 14:03`."""
    then, now = localtime(seconds), localtime(time())
    return strftime("%H:%M" if then[:3] == now[:3] else "%Y-%m-%d %H:%M", then)
