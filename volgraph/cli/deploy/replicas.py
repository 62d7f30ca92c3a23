"""Add and remove the replicas of a mirror in the text of a spec, which keeps the operator's comments and layout."""

import errno
import re
from collections.abc import Collection, Mapping, Sequence
from contextlib import suppress

from volgraph.graph.status import Remedy, refusal
from volgraph.volspec import Spec, SpecError, parse
from volgraph.volspec.printer import quote, scalar, to_vol, to_yaml
from volgraph.volspec.source import Position
from volgraph.volspec.volume import Option, Volume, Word

from ..common import report
from .plan import MIRRORS

_DELETED = "\0"  # stands for a deleted line; no spec contains it
_WORD = re.compile(r""""[^"]*"|'[^']*'|[^\s,\]]+""")


def mirror_of(spec: Spec) -> Volume:
    """Return the spec's only mirror. Raise EINVAL unless each of its replicas is a client of a server."""
    mirrors = [volume for volume in spec.volumes.values() if volume.type.text in MIRRORS]
    if len(mirrors) != 1 or not all(is_remote(spec.volumes[name]) for name in replicas_of(mirrors[0])):
        fact = f"{spec.filename} does not have exactly one mirror whose replicas are all on servers"
        raise refusal(errno.EINVAL, fact, Remedy("use --add, and edit the specs yourself"))
    return mirrors[0]


def is_remote(volume: Volume) -> bool:
    return "remote-host" in volume.option_map


def replicas_of(mirror: Volume) -> list[str]:
    return [word.text for word in mirror.subvolumes]


def with_replicas(spec: Spec, added: Mapping[str, Mapping[str, str]], removed: Collection[str]) -> str:
    """Return the text of a spec whose mirror has the `added` replicas, and not the `removed` ones.

    A new replica has the options of the last one, updated with those in `added`.
    """
    assert spec.source is not None
    mirror = mirror_of(spec)
    old = replicas_of(mirror)
    last, gone = spec.volumes[old[-1]], [spec.volumes[name] for name in old if name in removed]
    new = [_like(last, name, options) for name, options in added.items() if name not in old]
    if not new and not gone:
        return spec.source.text
    children = (*(word for word in mirror.subvolumes if word.text not in removed), *(each.name for each in new))
    replaced = {each.name.text: list[Volume]() for each in gone}
    replaced[old[-1]] = [*replaced.get(old[-1], [last]), *new]
    replaced[mirror.name.text] = [Volume(mirror.name, mirror.type, mirror.options, children)]
    wanted = [each for name, volume in spec.volumes.items() for each in replaced.get(name, [volume])]
    is_yaml, lines = spec.source.is_yaml, spec.source.text.split("\n")
    with suppress(SpecError, ValueError, IndexError):  # the edits assume one option per line, and keep line numbers
        _set_children(lines, mirror, children, is_yaml)
        _replace_volumes(lines, last, new, gone, is_yaml)
        return _verified(lines, wanted, is_yaml)
    report(f"warning: {spec.filename} has an unusual layout, so it keeps its options but not its comments")
    return to_yaml(wanted) if is_yaml else to_vol(wanted)


def _verified(lines: list[str], wanted: list[Volume], is_yaml: bool) -> str:
    """Join the lines. Raise ValueError or SpecError unless they describe exactly the wanted volumes."""
    text = "\n".join(line for line in lines if line != _DELETED)
    if list(parse(text, format="yaml" if is_yaml else "vol").volumes.values()) != wanted:
        raise ValueError("the edit has changed something else")
    return text


def _like(model: Volume, name: str, options: Mapping[str, str]) -> Volume:
    merged = {key: value for key, value in model.option_map.items() if key != "remote-port"} | dict(options)
    return Volume(Word(name), model.type, tuple(Option(Word(key), Word(value)) for key, value in merged.items()))


def _index(word: Word) -> Position:
    """Return the position of a word, counted from 0."""
    assert word.position is not None
    return Position(word.position.line - 1, word.position.column - 1)


def _set_children(lines: list[str], mirror: Volume, children: Sequence[Word], is_yaml: bool) -> None:
    names = [word.text for word in children]
    first, last = _index(mirror.subvolumes[0]), _index(mirror.subvolumes[-1])
    before, end = lines[first.line][: first.column], _WORD.match(lines[last.line], last.column)
    if end is None:
        raise ValueError("the last replica is not where the parser has found it")
    separator = " " if not is_yaml else f"\n{before}" if before.strip() == "-" else ", "
    line = before + separator.join(map(scalar if is_yaml else quote, names)) + lines[last.line][end.end() :]
    lines[first.line : last.line + 1] = [line, *[_DELETED] * (last.line - first.line)]


def _replace_volumes(lines: list[str], last: Volume, new: list[Volume], gone: list[Volume], is_yaml: bool) -> None:
    """Insert the new volumes after the last replica, and delete others together with one blank line above each."""
    if new:
        end = _span(lines, last, is_yaml)[-1]
        text = to_yaml(new).partition("\n")[2] if is_yaml else f"\n{to_vol(new)}"
        indent = " " * _index(last.name).column
        lines[end] += "\n" + (re.sub(r"(?m)^  ", indent, text) if is_yaml else text).removesuffix("\n")
    for volume in gone:
        span = _span(lines, volume, is_yaml)
        start = span.start - (span.start > 0 and not lines[span.start - 1].strip())
        lines[start : span.stop] = [_DELETED] * (span.stop - start)


def _span(lines: list[str], volume: Volume, is_yaml: bool) -> range:
    """Return the indices of the lines of a volume without children."""
    end = max(_index(word).line for word in (volume.type, *(option.value for option in volume.options)))
    while not is_yaml and not lines[end].lstrip().startswith("end-volume"):
        end += 1
    return range(_index(volume.name).line, end + 1)
