"""The output of `volgraph heal` for a `cluster/unify`: one line per finding, and the commands that fix them."""

from __future__ import annotations

import math
import os
from collections import Counter
from collections.abc import Iterator, Sequence
from typing import TYPE_CHECKING, Any

from volgraph.volspec.errors import printable

from ..shell_words import SpecWords

if TYPE_CHECKING:
    from volgraph.translators.cluster.unify.looking_over import Finding


def found_lines(found: Sequence[Finding], spec: SpecWords, path: str = "/", limit: float = math.inf) -> Iterator[str]:
    """Yield the lines for the findings under `path`. Beyond `limit` per kind, findings are only counted."""
    shown = Counter[str]()
    adopt, lost = spec.command("heal", "--adopt"), sum(each.kind == "lost" for each in found)
    for each in found:
        if each.kind == "empty":
            yield f"{each.kind:11}  {', '.join(each.children)}  (new, or not mounted?)"
            name = each.children[0] if len(each.children) == 1 else "NAME"
            yield "    if it was not mounted, mount it, and then type:"
            yield from (f"    {command}" for command in (spec.command("heal", "--accept", name), adopt))
            continue
        if each.kind == "few":
            continue
        shown[each.kind] += 1
        if shown[each.kind] > limit:
            continue
        at = os.fsdecode(each.path)
        where = f"  on {', '.join(each.children)}" if each.children else ""
        yield printable(f"{each.kind:11}  {at}{where}{f'  ({each.note})' if each.note else ''}")
        if each.kind == "double":
            for child in each.children:
                yield f"    {spec.command('heal', '--keep', child, path=at)}"
    for kind, count in shown.items():
        if count > limit:
            yield f"{kind:11}  {count - int(limit):,} more. With --list each has a line"
    if shown["double"]:
        yield "--keep removes the other versions of the file: copy those that you need from their disks first"
    if lost:
        names = "its name" if lost == 1 else f"these {lost:,} names"
        remove = spec.command("heal", "--lost", "--discard", path=path if path != "/" else "")
        yield f"If fsck or a person has removed a file on its disk, the bytes may still be there. At once: {adopt}"
        yield "To restore lost files from a backup, remove their names first: rsync would skip them"
        yield f"If the disk with the contents does not come back, this removes {names}: {remove}"
    if any(each.kind == "stray" for each in found):
        yield f"To enter the strays into the volume: {adopt}"
    for few in (each.note for each in found if each.kind == "few"):
        files = "1 file has" if few == "1" else f"{few} files have"
        yield f"{files} fewer copies than the pattern asks for. To make them: {spec.command('balance')}"


def is_left(found: Sequence[Finding]) -> bool:
    """Return whether any finding needs the operator's attention."""
    return any(each.kind not in ("adopted", "discarded", "empty", "few", "older", "skipped") for each in found)


def found_as_json(found: Sequence[Finding]) -> list[dict[str, Any]]:
    return [
        {"kind": each.kind, "path": os.fsdecode(each.path), "children": list(each.children), "note": each.note}
        for each in found
    ]
