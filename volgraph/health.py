"""`Health`: is all well with a volume, and what does a person type if not?

It is judged from the states of the nodes alone. So a program that got them from another process judges as the owner of
the volume does, and names the spec as its own user has typed it.
"""

from __future__ import annotations

import math
import re
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from time import localtime, strftime, time
from typing import TYPE_CHECKING, Any, Literal, TypeAlias, get_args

from volgraph.graph.lazy_attrs import frozen
from volgraph.graph.translator import ELSEWHERE, FIRST_RELEASE, IN_SPEC, MAKE_WRITABLE

from .attaching import state_of
from .next_command import FIRST, IF_REFUSED, SERVER, NextCommand, commands_in
from .shell_words import SpecWords, quoted
from .status import NOT_USED_YET, READ_ONLY, UNIFY, HealProgress, NodeStatus, missed
from .status_json import Fields, node_as_json, node_from_json, unreadable
from .units import human
from .why_down import DownNode, why_down

if TYPE_CHECKING:
    from volgraph.graph import Graph

Verdict: TypeAlias = Literal["healthy", "degraded", "healing", "conflicts", "down"]
"""The later ones are said first, if several are true."""
VERDICTS: tuple[Verdict, ...] = get_args(Verdict)
FULL = "full"
"""The word in `NodeStatus.health` of a brick whose disk is full."""


@frozen
class Health:
    """How a volume is. `sentence` says it to a person, and begins with the verdict. `tree` has the state of each node,
    from the top down."""

    verdict: Verdict
    sentence: str
    tree: NodeStatus
    commands: tuple[NextCommand, ...] = ()

    def __str__(self) -> str:
        """What `volgraph status` prints."""
        from volgraph.graph.render import Strokes

        from .commands.health_lines import lines_of

        return "\n".join(lines_of(self, Strokes()))

    @property
    def progress(self) -> HealProgress | None:
        """Of all heals that are at work now."""
        return progress_of(self.tree)

    @property
    def healed_at(self) -> float | None:
        """When the last heal ended, in seconds since 1970; None: not known."""
        return max((node.healed_at for node in with_served(self.tree) if node.healed_at is not None), default=None)

    @property
    def compared_at(self) -> float | None:
        """When all copies had been compared for the last time, byte by byte. None: not known of every mirror."""
        times = [node.compared_at for node in with_served(self.tree) if node.is_mirror]
        known = [time for time in times if time is not None]
        return min(known) if known and len(known) == len(times) else None

    def as_json(self) -> dict[str, Any]:
        """A value for `json.dumps`: the keys of the top node, and `verdict`, `sentence` and `commands`."""
        commands = [{"line": each.line, "purpose": each.purpose} for each in self.commands]
        return {**node_as_json(self.tree), "verdict": self.verdict, "sentence": self.sentence, "commands": commands}

    @classmethod
    def from_json(cls, told: object) -> Health:
        """What `as_json` has made, perhaps in another process. EPROTO: it cannot be read."""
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
    """Ask every node of a running graph, or the program that has its disks. `spec` and `options` are put into the
    commands: the name of the spec as the person has typed it, and options such as `--set`."""
    return judged(await state_of(graph), SpecWords(spec, options))


def judged(tree: NodeStatus, spec: SpecWords) -> Health:
    """The verdict on these states."""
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
        commands.setdefault(each if each.host else each.line, each)  # each machine has to get its own
    in_order = sorted(commands.values(), key=lambda each: not each.purpose.startswith(FIRST))
    if any(" --accept " in each.line for each in in_order):  # `--adopt` is refused while a disk is kept out
        in_order.sort(key=lambda each: " --adopt " in each.line)
    return Health(verdict, sentence, tree, tuple(in_order))


def nodes_of(tree: NodeStatus) -> list[NodeStatus]:
    """Every node of one graph once, from the top down. What servers tell of their own volumes is left out."""
    found, todo = dict[str, NodeStatus](), deque([tree])
    while todo:
        node = todo.popleft()
        if node.name not in found:
            found[node.name] = node
            todo += node.children
    return list(found.values())


def with_served(tree: NodeStatus) -> list[NodeStatus]:
    """The same, with the volumes behind servers."""
    found = nodes_of(tree)
    for node in found:  # grows meanwhile
        found += nodes_of(node.behind) if node.behind is not None else ()
    return found


def is_tiered(tree: NodeStatus) -> bool:
    """True if a child of a mirror is a mirror too, in this process or behind a server."""
    children = [child for node in nodes_of(tree) if node.is_mirror for child in node.children]
    return any((child.behind or child).is_mirror for child in children)


def progress_of(tree: NodeStatus) -> HealProgress | None:
    """Of all heals that are at work now."""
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


# --- what is not well ------------------------------------------------------------------------------------------------


@frozen
class Finding:
    """One thing that is not well, or waits for a person, and what helps."""

    verdict: Verdict
    words: str
    commands: tuple[NextCommand, ...] = ()


def _findings(tree: NodeStatus, spec: SpecWords) -> Iterator[Finding]:
    """The top first."""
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
                *_once_back(nodes, spec),
                *_new_names(nodes, spec),
                *commands_in(why, names, spec),
                *_without_dead_servers(nodes, spec),
                *_saves_read_only(nodes, spec),
                *(_takes_back(node, spec) for node in nodes if not node.children and _is_ejected(node)),
            ),
        )
    if conflicts := _most_of(tree, lambda node: node.conflicts):
        look = NextCommand(spec.command("heal", "--info"), "shows the versions, and the command that keeps each")
        yield Finding("conflicts", _counted(conflicts, "conflict"), (look,))
    if versions := _most_of(tree, lambda node: node.versions):
        # A version may be newer than its file. So the command that removes them all stands below the list only.
        look = NextCommand(spec.command("heal", "--versions"), "lists them, and says how to keep one or the other")
        yield Finding("healthy", versions_wait(versions), (look,))
    for node in nodes:
        if node.progress is not None:
            if full := [child.name for child in node.children if _is_full(child)]:  # no time can be told
                words = f"{node.name} heals, and {' and '.join(full)} {'has' if len(full) == 1 else 'have'} no room"
                yield found(words, "", _makes_room(spec), NextCommand(spec.command("heal"), "when there is room"))
            elif node.progress.fills:
                yield Finding("healing", f"healing, {_counted(node.progress.done, 'object')} so far")
            else:
                yield Finding("healing", f"healing {node.progress.percent} %{_time_left(node.progress)}")
        yield from _of_copies(node, spec, found)
        if node.type in UNIFY and (full := [each.name for each in nodes_of(node) if _has_no_room(each)]):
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
                room = [balance, _makes_room(spec)] if node.name in pooled else [_makes_room(spec)]
                room *= tree.state == "up"  # else nothing can be removed or moved
                helps = {"suspect": [verify], FULL: room, READ_ONLY: list(_makes_writable(node))}
                yield found(words, warning, *helps.get(warning, ()))
        if node.behind is not None:
            yield from _at_server(node, node.behind, spec)


def _most_of(node: NodeStatus, count: Callable[[NodeStatus], int]) -> int:
    """How many files all mirrors of a tree count. Of a mirror of mirrors, both levels may count one and the same file.
    Mirrors side by side have different ones."""
    return max(count(node), sum(_most_of(child, count) for child in node.children))


def _at_server(client: NodeStatus, served: NodeStatus, spec: SpecWords) -> Iterator[Finding]:
    """Report the findings of a served volume, each command with the machine to run it on.

    Heals and changes of files go through this client's spec, so that the mirrors above see them. Decisions about the
    replicas behind a server need that server's spec. The commands for a plain brick come from the mirror above it.
    """
    there = spec_at_server(served)
    anywhere = [("status",), ("heal",), ("heal", "--verify"), ("heal", "--versions")]
    from_here = {there.command(*words): spec.command(*words) for words in anywhere}
    from_here[_makes_room(there).line] = _makes_room(spec).line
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
    """For a mirror that has a whole copy, but no quorum."""
    for node in nodes:
        if node.is_mirror and node.state != "up" and any(c.state == "up" and not c.kept_out for c in node.children):
            for child in node.children:
                if child.state == "down" and not child.kept_out and SERVER.search(ways_back(child)):
                    lost = f"only if the server of {child.name} is lost for good: then leave it out of {spec.name}"
                    yield NextCommand(spec.command("heal", "--forget", child.name), lost)


def _saves_read_only(nodes: Sequence[NodeStatus], spec: SpecWords) -> Iterator[NextCommand]:
    """A mirror uses no disk that can only be read. That may be the last one with the files."""
    for node in nodes:
        for child in node.children if node.is_mirror and node.state != "up" else ():
            if MAKE_WRITABLE in child.way_back:
                saves = f"copies the files of {child.name} to a new FOLDER, also if its disk stays read-only"
                yield NextCommand(spec.command("cp", "-r", "--copy", child.name, path="/", after="FOLDER"), saves)


def _once_back(nodes: Sequence[NodeStatus], spec: SpecWords) -> Iterator[NextCommand]:
    """For a copy that is kept out while the one is away that could fill it. This comes first: who forgets that one
    instead loses all files that the other has not got."""
    from volgraph.translators.cluster.afr.children.filling import NOT_COMPLETE
    from volgraph.translators.cluster.afr.children.identities import UNKNOWN

    for node in nodes:
        away = [child for child in node.children if child.state == "down" and not child.kept_out]  # not forgotten
        for child in node.children if away else ():
            back = "; ".join(f"bring {each.name} back ({ways_back(each) or each.reason})" for each in away)
            if child.kept_out.startswith(NOT_COMPLETE):
                yield NextCommand(spec.command("heal"), f"first {back}: then this finishes {child.name}")
            elif child.kept_out.startswith(UNKNOWN):
                yield NextCommand(spec.command("status"), f"first {back}: then this says what {child.name} needs")


def _new_names(nodes: Sequence[NodeStatus], spec: SpecWords) -> Iterator[NextCommand]:
    """For a unify whose namespace was lost while a program has it open: that program takes no empty directory."""
    for node in nodes:
        if node.type in UNIFY and node.children and may_be_new(names := node.children[-1]):
            lost = f"only if the disk of {names.name} is lost for good: first unmount, and end all programs that use it"
            yield NextCommand(spec.command("heal", "--adopt"), lost)


def missing_children(tree: NodeStatus) -> list[tuple[NodeStatus, NodeStatus]]:
    """The copies and parts that are down or silent while the volume goes on without them, each with its parent. Not
    those that a person has forgotten."""
    clusters = [node for node in nodes_of(tree) if len(node.children) > 1 and node.state == "up"]
    return [(node, child) for node in clusters for child in node.children if child.state != "up" and not child.kept_out]


def ways_back(away: NodeStatus) -> str:
    """What a person does about a node that is away, and about those below it."""
    return "; ".join(dict.fromkeys(each.way_back for each in nodes_of(away) if each.state != "up" and each.way_back))


def _of_copies(node: NodeStatus, spec: SpecWords, found: Callable[..., Finding]) -> Iterator[Finding]:
    """The copies of a mirror, or the parts of another cluster, that are away, kept out or behind."""
    heal = spec.command("heal")
    if node.is_mirror and (words := _too_few_have_room(node)):
        yield found(words, "", _makes_room(spec))
    for child in node.children if len(node.children) > 1 else ():
        what = f"{'copy' if node.is_mirror else 'part'} {child.name}"
        if child.state != "up" and node.state == "up":
            since = "" if child.away_since is None else f" since {moment(child.away_since)}"
            way_back = child.way_back.replace(IN_SPEC, f"in {spec.name}")
            why = f" ({'; '.join(filter(None, (child.reason, way_back)))})" if child.reason else ""
            # Else no waiting helps, and the sentence says what does.
            comes_back = way_back == child.way_back or ELSEWHERE in child.way_back
            again = [NextCommand(heal, f"when {child.name} is back")] if node.is_mirror and comes_back else []
            if node.is_mirror and _was_replaced(child):  # what stands there is looked at within seconds
                again = [
                    NextCommand(spec.command("status"), f"in a moment: tells whether {child.name} has its own disk")
                ]
            if child.kept_out:  # a heal leaves it out
                why = f" (it was forgotten: leave it out of {spec.name})"
                again = [NextCommand(spec.command("heal", "--accept", child.name), f"if {child.name} is found again")]
            if node.is_mirror and may_be_new(child):
                again.append(fills_new_disk(child, spec))
            if node.type in UNIFY and (may_be_new(child) or _was_replaced(child)):
                takes = "uses the disk that is there now: only if the old one is lost for good"
                again.append(NextCommand(spec.command("heal", "--accept", child.name), takes))
            if _is_ejected(child):
                again.append(_takes_back(child, spec))
            about = "" if child.kept_out else f"{child.reason} {ways_back(child)}"
            yield found(f"{what} is away{since}{why}", about, *again)
            if not child.kept_out:
                yield from _may_be_newer(node, child)
        elif child.kept_out and node.state != "up" and child.kept_out in node.reason:
            continue  # the reason why the mirror is down says it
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
            if any(_makes_writable(child)):
                yield found(behind, "", *_makes_writable(child), NextCommand(heal, f"when {child.name} can be written"))
                continue
            short = _short_of(child)
            if short > 0:
                behind += f", and its disk lacks {human(short)} of room"
            if short > 0 or _is_full(child):
                yield found(behind, "", _makes_room(spec), NextCommand(heal, f"when {child.name} has room"))
            else:
                yield found(behind, "", NextCommand(heal, "brings it up to date"))
    if node.unfinished and node.progress is None:
        changed = _counted(node.unfinished, "object")
        if full := [child.name for child in node.children if _is_full(child)]:
            words = f"{node.name}: {' and '.join(full)} had no room while a program changed {changed}"
            yield found(words, "", _makes_room(spec), NextCommand(heal, "when there is room"))
        else:
            ended = f"{node.name}: a change of {changed} was cut off"
            yield found(ended, "", NextCommand(heal, "makes the copies equal again"))


def _kept_out(node: NodeStatus, child: NodeStatus, what: str, spec: SpecWords) -> Iterator[Finding]:
    """A copy that waits for a person. If nothing is known of what stands there, its disk may only not be mounted: then
    this comes first, as a new copy would be made on the disk of the system, and newer files would stay away."""
    from volgraph.translators.cluster.afr.children.identities import UNKNOWN

    commands = tuple(commands_in(child.kept_out, [child.name], spec))
    if node.state == "up" and child.kept_out.startswith(UNKNOWN):
        commands = NextCommand(spec.command("heal"), f"when the disk of {child.name} is mounted"), *commands
    yield Finding("degraded", f"{what} is kept out: {child.kept_out}", commands)
    yield from _may_be_newer(node, child)


def _may_be_newer(node: NodeStatus, child: NodeStatus) -> Iterator[Finding]:
    if child.may_be_newer and not _is_empty(node):
        left = " and ".join(each.name for each in node.children if each.state == "up" and not each.kept_out)
        yield Finding("degraded", f"work goes on; {if_used_alone(child.name, left, node.last_change)}")


def _is_empty(mirror: NodeStatus) -> bool:
    from volgraph.translators.cluster.afr.children.advice import MAY_HAVE_ALL

    return any(MAY_HAVE_ALL in warning for warning in mirror.health)


def _short_of(copy: NodeStatus) -> int:
    """How many bytes the disk lacks for what the copy misses."""
    return 0 if copy.free is None else max(copy.lacks - copy.free, 0)


def _is_full(copy: NodeStatus) -> bool:
    return any(FULL in each.health or each.free == 0 for each in with_served(copy))


def _too_few_have_room(mirror: NodeStatus) -> str:
    """A copy is full and another one away, so that less than a majority can take new files; "" if that is not so. Two
    copies go on with one."""
    up = [copy for copy in mirror.children if copy.state == "up" and not copy.kept_out]
    full = [copy.name for copy in up if _is_full(copy) or _has_no_room(copy) or _short_of(copy) > 0]
    away = [copy.name for copy in mirror.children if copy not in up]
    if len(mirror.children) < 3 or not full or not away or len(up) - len(full) > len(mirror.children) // 2:
        return ""
    return (
        f"programs may get 'No space left on device', as {' and '.join(full)} {'is' if len(full) == 1 else 'are'} full"
        f" and {' and '.join(away)} {'is' if len(away) == 1 else 'are'} away"
    )


def _has_no_room(disk: NodeStatus) -> bool:
    """One that says itself that it is `FULL` is told of anyway."""
    return disk.free is not None and disk.free * 100 < (disk.size or 0) and FULL not in disk.health


def _makes_writable(copy: NodeStatus) -> Iterator[NextCommand]:
    """For a disk that can only be read. It may be that of a server."""
    for each in with_served(copy):
        if READ_ONLY in each.health and (point := each.way_back.partition(MAKE_WRITABLE)[2]):
            where = ", on its server" if copy.behind is not None else ""
            does = f"makes the disk of {copy.name} writable{where}{IF_REFUSED}"
            yield NextCommand(f"mount -o remount,rw {quoted(point)}", does)


def _repairs(copy: NodeStatus, spec: SpecWords) -> Iterator[NextCommand]:
    unmounted = f"repairs the disk of {copy.name}, while it is not mounted; DEVICE is its name, as lsblk shows it"
    yield NextCommand("fsck -f DEVICE", unmounted)
    yield NextCommand(spec.command("heal"), f"when the disk is mounted again: gives {copy.name} these files anew")


def _makes_room(spec: SpecWords) -> NextCommand:
    """What is deleted on the disk itself frees no room: `.glusterfs` has a second link."""
    return NextCommand(spec.command("rm", path="/PATH"), "makes room: PATH is a file that you can spare")


def may_be_new(copy: NodeStatus) -> bool:
    """Whether a new disk may stand in the place of a copy that is away."""
    from volgraph.translators.storage.posix.missing import EMPTY_DISK
    from volgraph.translators.storage.posix.unmounted import NO_COPY

    return NO_COPY in copy.reason or EMPTY_DISK in ways_back(copy)


def fills_new_disk(copy: NodeStatus, spec: SpecWords) -> NextCommand:
    purpose = f"if it is a new disk: fills {copy.name} from the other copies"
    return NextCommand(spec.command("heal", "--accept", copy.name), purpose)


def _was_replaced(part: NodeStatus) -> bool:
    from volgraph.translators.storage.posix.health import REPLACED

    return REPLACED in part.reason


def _takes_back(copy: NodeStatus, spec: SpecWords) -> NextCommand:
    return NextCommand(f"{spec.command('eject', '--undo')} {quoted(copy.name)}", "if its disk stays in")


def _is_ejected(copy: NodeStatus) -> bool:
    from volgraph.translators.storage.posix.ejected import EJECTED

    return EJECTED in copy.reason


# --- words -----------------------------------------------------------------------------------------------------------


def if_used_alone(away: str, here: str, since: float | None) -> str:
    """About a copy that is away. Those that are here cannot know what it took without them since they last were
    together, and only a person knows whether it was used. Without the time, nobody would know what is asked."""
    when = "" if since is None else f" since {moment(since)}"
    return f"if {away} was used without {here}{when}, it has newer files: bring it back first"


def damaged_on_disk(paths: Sequence[str]) -> str:
    """`cannot read /x.jpg and 2 more: its file system is damaged`"""
    more = f" and {len(paths) - 1:,} more" if len(paths) > 1 else ""
    return f"cannot read {paths[0]}{more}: its file system is damaged"


def versions_wait(count: int) -> str:
    """About what heals have kept beside files that were edited on two disks."""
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
    """`20 s`, `3 min`, `5 h`, `2 days`: rounded up, as it is better if a heal ends early than late."""
    for unit, size, least in (("days", 86400, 172800), ("h", 3600, 7200), ("min", 60, 60)):
        if seconds > least:
            return f"{math.ceil(seconds / size)} {unit}"
    return f"{math.ceil(seconds)} s"


def moment(seconds: float) -> str:
    """Local time: `14:03` today, or `2025-12-31 14:03`."""
    then, now = localtime(seconds), localtime(time())
    return strftime("%H:%M" if then[:3] == now[:3] else "%Y-%m-%d %H:%M", then)
