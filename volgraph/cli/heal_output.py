"""The output of `volgraph heal`: text, JSON and the progress line.

The text has one line per object, or per finding of a `cluster/unify`, and the commands that resolve each problem.
"""

import errno
import itertools
import math
import os
import posixpath
import re
from collections import Counter, deque
from collections.abc import Callable, Iterable, Iterator, Sequence
from pathlib import PurePosixPath
from typing import Any

import attrs
from attrs import define, field, frozen

from volgraph.graph import host
from volgraph.graph.healing import Conflict, HealCode, HealItem, HealProgress, HealReport, NameChange, Version
from volgraph.graph.status import SPEC, Code, Impact, Problem, Remedy, one_line
from volgraph.graph.status.diagnosis import remedies_in
from volgraph.graph.status.text import counted, duration, hint, hints
from volgraph.graph.status.tree import NodeStatus, exclusion, nodes_of
from volgraph.graph.types import NAME_BYTES_MAX
from volgraph.volspec.problem import printable
lazy from volgraph.graph.admin import Finding
lazy from volgraph.translators.common.cluster import cut, split_extension

from ..admin.health import offline, with_spec
from ..text import SpecWords, human
from ..vfs.expiry import describe_leftovers
from .common import DirectoryCounts, when


def lines_of(
    report: HealReport,
    spec: SpecWords,
    healed: bool = True,
    limit: float = math.inf,
    all_names: bool = False,
    pending: float = math.inf,
) -> Iterator[str]:
    """Yield a line per object, the lines for each conflict, and the totals.

    Healed objects are listed only if `healed` is set. Beyond `limit` objects of one kind, or `pending` pending ones,
    the rest are counted by directory. With `all_names`, files that differ only in owner or mode are named too.
    """
    conflicts = list(_conflicts(report.split_brain))
    done = report.healed if healed else ()
    for title, items in (("healed", done), ("pending", report.pending), ("failed", report.failed)):
        more = DirectoryCounts(title)
        for number, item in enumerate(items):
            if number < (min(limit, pending) if title == "pending" else limit):
                yield line_of(title, item)
            else:
                more.add(_path(item), _about_item(item))
        yield from more.lines()
    removed = [(item, each) for item in report.items for each in item.removed]
    came_back = [(item, each) for item in report.items for each in item.came_back]
    yield from _name_lines("removed", "on", removed, limit)
    yield from _name_lines("came back", "from", came_back, limit)
    yield from _conflict_lines(conflicts, spec, limit, all_names)
    counts = (len(report.healed), len(report.pending), len(conflicts), len(report.failed))
    more_counts = f", {len(removed):,} removed" * bool(removed) + f", {len(came_back):,} came back" * bool(came_back)
    yield "{} healed, {} pending, {} in conflict, {} failed".format(*counts) + more_counts
    if report.uncompared:
        yield printable(
            f"warning: the scrub is incomplete, because it could not compare {', '.join(report.uncompared)}"
        )
    if report.leftovers:
        yield printable(f"warning: {describe_leftovers(report.leftovers)}")
        yield "hint: inspect each before you remove it; one that ends in .removed may be the only copy"


def missing_lines(missing: Iterable[tuple[NodeStatus, NodeStatus]], spec: SpecWords) -> Iterator[str]:
    """Yield a line per offline child, followed by its hints. `missing` has (parent, child) pairs."""
    for parent, child in missing:
        problem = offline(parent, child)
        yield printable(f"{'offline':11}  {spec.fill(problem.message)}")
        yield from hint_lines(problem.remedies, spec)


def quarantine_lines(nodes: Iterable[NodeStatus], spec: SpecWords) -> Iterator[str]:
    """Yield a line per quarantined child, followed by its hints."""
    for node in nodes:
        problems = node.problems_of(Impact.QUARANTINED)
        yield printable(f"{exclusion(node):11}  {node.name}: {spec.fill(problems[0].message)}")
        yield from hint_lines(remedies_in(problems), spec)


def hint_lines(remedies: Iterable[Remedy], spec: SpecWords) -> list[str]:
    return [f"{'':11}  {line}" for line in hints(remedies, spec)]


def print_hints(spec: SpecWords, *remedies: Remedy) -> None:
    for line in hints(remedies, spec):
        print(line)


FREE_SPACE = Remedy("to free some space", ("volgraph", "rm", f"{SPEC}:/PATH"))
REPEAT = Remedy("then repeat this command")


def obstacles(report: HealReport, offline: Sequence[str]) -> Iterator[Problem]:
    """Yield what the operator has to fix before the next heal. `offline` are the replicas that are offline."""
    if report.split_brain and offline:
        fact = f"warning: {', '.join(offline)} is offline, and may have the right version"
        yield Problem(Code.MAY_BE_NEWER, offline[0], fact, (Remedy("bring it back before you resolve a conflict"),))
    if names := _failed_with(report, errno.EROFS):
        status = Remedy("to see how to make it writable", ("volgraph", "status", SPEC))
        yield Problem(Code.READ_ONLY, names, f"{names} is read-only", (status, REPEAT))
    if damaged := [item for item in report.failed if item.code is HealCode.DAMAGED]:
        names = ", ".join(sorted({name for item in damaged for name in item.damaged}))
        repair = Remedy.run("unmount the disk, repair it with fsck and mount it again; then", "heal")
        yield Problem("damaged", names, f"the file system of {names} is damaged", (repair,))
    if names := ", ".join(
        sorted({name for item in report.failed for name, code in item.errors if name and code == errno.EIO})
    ):
        replace = Remedy("replace it once the other replicas have all files; dmesg has details")
        rescue = Remedy("if no replica can read a file, restore it from a backup or rescue it with ddrescue")
        yield Problem("failing", names, f"the disk of {names} is failing", (replace, rescue))
    if names := _failed_with(report, errno.E2BIG):
        fact = f"the extended attributes of a file are too large for the file system of {names}"
        yield Problem(
            "xattrs-too-large", names, fact, (Remedy("remove the largest; getfattr -d -m - lists them"), REPEAT)
        )
    if names := _failed_with(report, errno.ENOSPC, errno.EDQUOT):
        yield Problem(Code.FULL, names, f"{names} is full", (FREE_SPACE, REPEAT))


def _failed_with(report: HealReport, *codes: int) -> str:
    """List the replicas on which the heal met one of these errnos. If one is not known, take the blamed replicas."""
    found = set[str]()
    for item in (*report.failed, *report.pending):
        for name, code in item.errors:
            if code in codes:
                found.update([name] if name else item.blamed)
    return ", ".join(sorted(found))


def _name_lines(title: str, word: str, names: Sequence[tuple[HealItem, NameChange]], limit: float) -> Iterator[str]:
    """Yield lines for entries that a heal removed from a replica or restored from it: `removed  /x.jpg  on b`."""
    more = DirectoryCounts(title)
    found = sorted(
        (posixpath.join(_path(item), host.fsdecode(each.path)), f"  {word} {each.copy}") for item, each in names
    )
    for number, (path, about) in enumerate(found):
        if number < limit:
            yield printable(f"{title:11}  {path}{about}")
        else:
            more.add(path, about)
    yield from more.lines()


@define(eq=False)
class HealedLines:
    """Prints a line for each healed object, without duplicates."""

    limit: float
    """Beyond this many lines, objects are counted by directory."""
    is_shared_fill: bool = False
    """A replica was being filled, and the volume may have other clients."""
    _printed: Counter[str] = field(init=False, factory=Counter)
    _count: int = field(init=False, default=0)
    _more: DirectoryCounts = field(init=False, factory=lambda: DirectoryCounts("healed"))

    def show(self, item: HealItem) -> None:
        """Print or count an object that has just been healed."""
        line = line_of("healed", item)
        self._printed[line] += 1
        self._count += 1
        if self._count <= self.limit:
            print(line, flush=True)
        else:
            self._more.add(_path(item), _about_item(item))

    def end(self, items: Iterable[HealItem]) -> None:
        """Finish the output. `items` are all healed objects, including those whose path was found only at the end."""
        for item in items:
            line = line_of("healed", item)
            if self._printed[line]:
                self._printed[line] -= 1
            else:
                self.show(item)
                self._printed[line] -= 1
        for line in self._more.lines():
            print(line)
        if self.is_shared_fill:
            print("note: objects that other running clients have healed are not counted")


def line_of(title: str, item: HealItem) -> str:
    return printable(f"{title:11}  {_path(item)}{_about_item(item)}")


def _about_item(item: HealItem) -> str:
    behind = f"  on {', '.join(item.blamed)}" if item.blamed else ""
    return f"{behind}{f'  ({item.reason})' if item.reason else ''}"


def _path(item: HealItem) -> str:
    return item.gfid.text if item.path is None else host.fsdecode(item.path)


@frozen
class ConflictAt:
    """A conflict with its path."""

    path: str
    conflict: Conflict

    @property
    def kind(self) -> tuple[str, str]:
        """The grouping key: directory and reason."""
        return posixpath.dirname(self.path), self.conflict.reason


LABEL_CHARACTERS_MAX = 32
MANY = 5
"""More conflicts of one kind than this are printed and resolved as a group. Attribute conflicts always are."""


def _conflicts(items: Iterable[HealItem]) -> Iterator[ConflictAt]:
    """Yield one conflict per path, even if both the entry and the object it names are in conflict."""
    seen = set[str]()
    for item in items:
        for each in item.conflicts or (Conflict(item.reason),):
            path = posixpath.join(_path(item), host.fsdecode(each.name)) if each.name else _path(item)
            if path not in seen:
                seen.add(path)
                yield ConflictAt(path, each)


def _conflict_lines(conflicts: Sequence[ConflictAt], spec: SpecWords, limit: float, all_names: bool) -> Iterator[str]:
    """Yield a line per conflict, then a line per version with the command that keeps it."""
    example: tuple[str, ...] = ()
    counts = Counter(each.kind for each in conflicts)
    below = Counter(os.fspath(above) for each in conflicts for above in PurePosixPath(each.path).parents)

    def group_of(each: ConflictAt) -> tuple[str, str]:
        return each.kind if each.conflict.metadata or counts[each.kind] > MANY else (each.path, "")

    for (path, _), found in itertools.groupby(sorted(conflicts, key=group_of), group_of):
        group = list(found)
        conflict = group[0].conflict
        if len(group) > 1:
            yield printable(f"{'conflict':11}  {path}: {len(group):,} {_of_many(group)}")
            about = {each.copy: "" for each in conflict.versions}
        else:
            path = group[0].path
            yield printable(f"{'conflict':11}  {path}  ({conflict.reason})")
            about = {each.copy: _about(each) for each in conflict.versions}
        if not path.startswith("/"):  # the object has no path on any replica, so no command can name it
            continue
        yield from _version_lines(about, path, spec)
        if conflict.files:
            yield from _file_set_hints(group[0], spec)
        elif about and not example and not conflict.metadata:
            example = _read_command(group[0], next(iter(about)))
        if len(group) > 1 and (all_names or not conflict.metadata):
            yield from _group_paths(group, spec, limit)
        others = below[path] - sum(each.path != path for each in group)
        if others:
            yield printable(f"    warning: each of these commands also resolves {others:,} more below {path}")
    if example:
        yield hint(Remedy("to read a version first", example), spec)


def _version_lines(about: dict[str, str], path: str, spec: SpecWords) -> Iterator[str]:
    """Yield a line per replica, with the description of its version and the command that keeps it."""
    widths = [max(map(len, words), default=0) for words in (about, about.values())]
    for copy, text in about.items():
        command = spec.command("resolve", after=f"source={copy}", path=path)
        yield f"    {printable(f'{copy:{widths[0]}}  {text:>{widths[1]}}').rstrip()}  {command}"


def _read_command(at: ConflictAt, replica: str) -> tuple[str, ...]:
    """Return the command that copies one replica's version out of the volume."""
    recursive = ["-r"] if any(each.kind == "directory" for each in at.conflict.versions) else []
    return ("volgraph", "cp", *recursive, "--copy", replica, f"{SPEC}:{at.path}", unused_local_path(at.path, replica))


def unused_local_path(path: str, label: str) -> str:
    """Return a path for a hint to copy to, such as `./plan.b.txt` for `/plan.txt`. Nothing exists there."""
    stem, extension = split_extension(host.fsencode(posixpath.basename(path) or "root"))
    label = re.sub(r"[^\w-]", "-", label, flags=re.ASCII)[:LABEL_CHARACTERS_MAX]
    tags = (f".{label}" if number == 1 else f".{label}-{number}" for number in itertools.count(1))
    endings = (tag.encode() + extension for tag in tags)
    paths = ("./" + host.fsdecode(cut(stem, NAME_BYTES_MAX - len(ending)) + ending) for ending in endings)
    return next(each for each in paths if not os.path.lexists(each))


def _file_set_hints(at: ConflictAt, spec: SpecWords) -> Iterator[str]:
    """Yield the command that copies all files of each version. In one directory, two versions would mix."""
    for replica, names in at.conflict.files.items():
        paths = [f"{SPEC}:{posixpath.join(posixpath.dirname(at.path), host.fsdecode(name))}" for name in names]
        command = ("volgraph", "cp", "--copy", replica, *paths, "EMPTY_DIRECTORY/")
        yield f"    {hint(Remedy(f'to read the version of {replica} first', command), spec)}"


def _group_paths(group: Sequence[ConflictAt], spec: SpecWords, limit: float) -> Iterator[str]:
    shown = sorted(each.path for each in group)
    yield from (printable(f"    {each}") for number, each in enumerate(shown) if number < limit)
    if len(shown) > limit:
        more = Remedy.run(f"to see {len(shown) - int(limit):,} more", "heal", "--info", "--list")
        yield f"    {hint(more, spec)}"


def _about(version: Version) -> str:
    size = counted(version.size, "byte") if version.kind == "file" else version.kind
    return f"{size}  {when(version.mtime_ns // 10**9)}"


def _of_many(group: Sequence[ConflictAt]) -> str:
    """Describe a group of conflicts, such as `files (its mode is 600 on a, 644 on b)`."""
    kinds, first = {version.kind for each in group for version in each.conflict.versions}, group[0].conflict
    versions = "" if first.metadata else "; heal --info with the path of one shows its versions"
    return f"{'files' if kinds == {'file'} else 'entries'} ({first.reason}){versions}"


# --- --format json ----------------------------------------------------------------------------------------------------


def report_as_json(
    report: HealReport,
    quarantined: Iterable[NodeStatus],
    advice: Iterable[Problem],
    missing: Iterable[tuple[NodeStatus, NodeStatus]],
    spec: SpecWords,
) -> dict[str, Any]:
    """Return the report as a JSON value. Undecodable bytes in names become U+DC80 to U+DCFF, as in `os.fsdecode`."""
    return {
        "healed": list(map(_item, report.healed)),
        "pending": list(map(_item, report.pending)),
        "conflicts": list(map(_item, report.split_brain)),
        "failed": list(map(_item, report.failed)),
        "uncompared": report.uncompared,
        "leftovers": list(map(host.fsdecode, report.leftovers)),
        "kept_out": {node.name: with_spec(node, spec).kept_out for node in quarantined},
        "advice": {each.node: one_line(each.message, each.remedies, spec) for each in advice},
        "away": {child.name: child.reason for _, child in missing},
    }


def _item(item: HealItem) -> dict[str, Any]:
    return {
        "path": None if item.path is None else host.fsdecode(item.path),
        "gfid": item.gfid.text,
        "blamed": list(item.blamed),
        "sources": list(item.sources),
        "reason": item.reason,
        "conflicts": list(map(_conflict, item.conflicts)),
        "removed": [{"copy": each.copy, "name": host.fsdecode(each.path)} for each in item.removed],
        "came_back": [{"copy": each.copy, "name": host.fsdecode(each.path)} for each in item.came_back],
    }


def _conflict(conflict: Conflict) -> dict[str, Any]:
    versions = [attrs.asdict(version) for version in conflict.versions]
    for version in versions:
        if names := conflict.files.get(version["copy"]):
            version["files"] = list(map(host.fsdecode, names))
    return {"reason": conflict.reason, "name": host.fsdecode(conflict.name), "versions": versions}


# --- progress ---------------------------------------------------------------------------------------------------------
# For example: `42 %, 1,234 of 2,900, 18.3 MiB/s, 3 min left`.

SPEED_SAMPLES = 20
"""The number of samples over which the speed is averaged, since heals are bursty."""


class Speed:
    """The moving average rate of a byte counter, per second."""

    def __init__(self, now: Callable[[], float]) -> None:
        self._now = now
        self._seen: deque[tuple[float, int]] = deque(maxlen=SPEED_SAMPLES)

    def of(self, count: int) -> float:
        if self._seen and count < self._seen[-1][1]:  # a new heal has started
            self._seen.clear()
        self._seen.append((self._now(), count))
        (began, before), (now, _) = self._seen[0], self._seen[-1]
        return (count - before) / (now - began) if now > began else 0.0


class ProgressLine:
    """The progress display of one heal. `set_text` replaces the displayed text."""

    def __init__(self, set_text: Callable[[str], None], now: Callable[[], float]) -> None:
        self._set_text = set_text
        self._speed = Speed(now)
        self._healed = 0
        self._progress = ""
        self.saw_fill = False

    def healed(self, count: int) -> None:
        self._healed += count
        self._show()

    def progressed(self, progress: HealProgress | None, scanned: int = 0) -> None:
        if progress is not None:
            self.saw_fill |= progress.fills
            self._progress = f", {progress_line(progress, self._speed.of(progress.bytes))}"
            self._show()
        elif scanned:
            self._progress = f", {scanned:,} scanned"
            self._show()

    def _show(self) -> None:
        self._set_text(f"{self._healed:,} healed{self._progress}")


def progress_line(progress: HealProgress, speed: float) -> str:
    if progress.fills:  # the total is unknown, and these counts include what another healer has copied first
        words = [f"{progress.done:,} checked", human(progress.bytes)]
    else:
        words = [f"{progress.percent} %", f"{progress.done:,} of {progress.total:,}"]
    words.append(f"{human(int(speed))}/s")
    if progress.seconds_left is not None:
        words.append(f"{duration(progress.seconds_left)} left")
    return ", ".join(words)


# --- findings of a cluster/unify --------------------------------------------------------------------------------------


def found_lines(
    found: Sequence[Finding], spec: SpecWords, path: str = "/", limit: float = math.inf, tree: NodeStatus | None = None
) -> Iterator[str]:
    """Yield the lines for the findings under `path`. Beyond `limit` per kind, findings are only counted.

    `tree` is the volume's status, which shows whether it has an off-site copy.
    """
    shown, hinted = Counter[str](), set[tuple[Remedy, ...]]()
    for each in found:
        if each.kind == "empty":
            yield f"{each.kind:11}  {', '.join(each.children)}  (new, or not mounted?)"
            name = each.children[0] if len(each.children) == 1 else "NAME"
            accept = Remedy.run("if it was not mounted, mount it; then", "accept", name)
            yield from hint_lines([accept, Remedy.run("after that", "adopt")], spec)
            continue
        if each.kind == "few":
            continue
        shown[each.kind] += 1
        if shown[each.kind] > limit:
            continue
        at = host.fsdecode(each.path)
        where = f"  on {', '.join(each.children)}" if each.children else ""
        yield printable(f"{each.kind:11}  {at}{where}{f'  ({each.note})' if each.note else ''}")
        if each.kind != "lost" and each.remedies not in hinted:
            hinted.add(each.remedies)
            yield from hint_lines(each.remedies, spec)
        if each.kind == "double":
            for child in each.children:
                yield f"    {spec.command('resolve', path=at, after='keep=' + child)}"
    for kind, count in shown.items():
        if count > limit:
            yield f"{kind:11}  {count - int(limit):,} more; --list shows them all"
    if shown["double"]:
        yield "warning: this removes the other versions of the file; copy those that you need from their disks first"
    yield from _summary_hints(found, spec, path, tree)


def _summary_hints(found: Sequence[Finding], spec: SpecWords, path: str, tree: NodeStatus | None) -> Iterator[str]:
    """Yield the hints that apply to all findings of a kind."""
    if lost := [each for each in found if each.kind == "lost"]:
        yield from hints(_lost_remedies(lost, path, tree), spec)
    if any(each.kind == "stray" for each in found):
        yield hint(Remedy.run("to add the stray files to the volume", "adopt"), spec)
    for few in (each.note for each in found if each.kind == "few"):
        yield f"{'1 file has' if few == '1' else f'{few} files have'} fewer replicas than the pattern asks for"
        yield hint(Remedy("to add them", ("volgraph", "balance", SPEC)), spec)


def _lost_remedies(lost: Sequence[Finding], path: str, tree: NodeStatus | None) -> Iterator[Remedy]:
    """Yield the ways to recover lost files, and last the way to give them up. A finding's own remedies end likewise."""
    count, own = len(lost), next((each.remedies for each in lost if each.remedies), ())
    if not all(each.children for each in lost):  # otherwise the pool is behind a server
        yield Remedy.run("if a file was removed out of band or by fsck, its data may remain; without delay", "adopt")
    yield from own[:-1]
    followers = [node.name for node in nodes_of(tree) if node.lag is not None] if tree else []
    for name in followers:
        source = ("--from", name) if len(followers) > 1 else ()
        command = ("volgraph", "restore", *source, SPEC if path == "/" else f"{SPEC}:{path}")
        yield Remedy(f"to restore lost files from {name}", command)
    if own:
        yield own[-1]
    elif followers:
        yield Remedy.run("only after that, to give up the files that are still lost", "lost", "--discard", path=path)
    else:
        entries = "its entry" if count == 1 else f"these {count:,} entries"
        yield Remedy("to restore lost files from a backup, remove their entries first, or rsync skips them")
        yield Remedy.run(f"if the disk does not come back, to remove {entries}", "lost", "--discard", path=path)


def is_left(found: Sequence[Finding]) -> bool:
    """Return whether any finding needs the operator's attention."""
    return any(each.needs_attention for each in found)


def found_as_json(found: Sequence[Finding], spec: SpecWords) -> list[dict[str, Any]]:
    return [
        {
            "kind": each.kind,
            "path": host.fsdecode(each.path),
            "children": list(each.children),
            "note": one_line(each.note, each.remedies, spec),
        }
        for each in found
    ]
