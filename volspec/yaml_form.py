"""The YAML form of a spec.

    volumes:
      a:
        type: storage/posix
        options: {directory: /srv/a}
      mirror:
        type: cluster/afr
        subvolumes: [a, b]

Every value is treated as text: `on`, `1` and `~` are words, as in a volfile. The reader consumes YAML parser events and
constructs no objects. It limits the nesting depth and rejects aliases and tags, except `!!binary`, which YAML needs for
bytes that are not valid UTF-8.
"""

import base64
import re
from collections.abc import Iterator
from typing import Any

import yaml

from .assembly import Assembly, Draft
from .errors import Problems, nearest
from .fill import Filler
from .lexer import Flawed
from .problem import REDACTED, printable
from .redaction import Public
from .source import FIRST, Position
from .volume import Option, Word

DEPTH_MAX = 16
"""Maximum nesting depth. A spec needs four levels."""

_Loader = getattr(yaml, "CSafeLoader", yaml.SafeLoader)  # the fast loader, if PyYAML was built with libyaml
_UNPRINTABLE = re.compile("[^\t\n\r\x20-\x7e\x85\xa0-\ud7ff\ue000-\ufffd\U00010000-\U0010ffff]")
_BRACKET = re.compile(r"""\B'[^']*'|"[^"]*"|[\[\]{}]""")  # also matches quoted text, to skip the brackets in it
# What the pure-Python loader quotes from the text, unlike the punctuation that a loader expected.
_FOUND = re.compile(r"""(?<!expected )(?<!or )(?<!\S)(?:'.*'|".*")""")
_COLON = re.compile(r"[ \t]*:")
_LEADING_KEY = re.compile(r"[ \t]*([\w.*-]+):(?!\S)")
_BINARY = "tag:yaml.org,2002:binary"
_VOLUME_KEYS = ("type", "options", "subvolumes")


class _Stop(Exception):
    """Aborts parsing. The problem has already been recorded."""


class YamlReader:
    """Parses one YAML text into an `Assembly`."""

    def __init__(self, text: str, filler: Filler, assembly: Assembly, problems: Problems) -> None:
        self._text = text
        self._filler = filler
        self._assembly = assembly
        self._problems = problems
        self._redactor = problems.redactor
        self._type: Word | None = None  # of the volume being parsed
        self._events: Iterator[yaml.Event] = iter(())
        self._place = FIRST  # the position of the last event
        self._end = FIRST  # where the last event ends
        self._read = 0  # characters consumed, up to the end of the last event
        self._depth = 0  # collections open after the last event

    def file(self) -> None:
        """Parse all volumes."""
        if found := _UNPRINTABLE.search(self._text):
            self._unprintable(found)
            return
        try:
            self._events = yaml.parse(self._text, Loader=_Loader)
            self._document()
        except _Stop:
            pass
        except yaml.MarkedYAMLError as error:
            mark = error.problem_mark or error.context_mark
            if self._too_deep_before(mark.index if mark else len(self._text)):
                return
            place = _position(mark) if mark else self._place
            tab = (self._problems.source.line(place) or "").lstrip(" ").startswith("\t")
            hint = "look at the indentation, brackets and quotes here and above"
            hint = "this line begins with a tab: YAML takes blanks only" if tab else hint
            self._problems.add(_described(error.problem or error.context), place, hint)
            self._unparsed_line(place)
        except (yaml.YAMLError, ValueError) as error:  # ValueError: an invalid escape, in the pure-Python loader
            self._problems.add(_described(error), self._place)
        self._redactor.end_volume(self._type)

    def _unparsed_line(self, place: Position) -> None:
        """Tell the redactor about the key of a line that YAML has rejected, usually for its indentation."""
        found = _LEADING_KEY.match(self._problems.source.line(place) or "")
        if found is None:
            return
        key = Word(found[1], Position(place.line, found.start(1) + 1), Position(place.line, found.end(1) + 1))
        self._redactor.add_key(key, Public.KEY)  # the line may belong to a volume of another type
        if key.text in _VOLUME_KEYS:
            self._redactor.reveal(key)

    def _unprintable(self, found: re.Match[str]) -> None:
        code = ord(found[0])
        what = f"the byte 0x{code - 0xDC00:02x}, which is not UTF-8," if 0xDC80 <= code <= 0xDCFF else f"U+{code:04X}"
        hint = r'write such a character as an escape in double quotes, "\x01", and other bytes as !!binary'
        self._problems.add(f"YAML: {what} is not allowed", self._position_of(found), hint)

    def _too_deep_before(self, end: int) -> bool:
        """Record a problem and return True if the text nests too deeply between the last event and `end`.

        PyYAML scans ahead of its events. Some releases reject deep nesting at that stage, each with a different
        message.
        """
        depth = self._depth
        for found in _BRACKET.finditer(self._text, self._read, end):
            depth += (found[0] in "[{") - (found[0] in "]}")
            if depth > DEPTH_MAX:
                self._too_deep(self._position_of(found))
                return True
        return False

    def _too_deep(self, place: Position) -> None:
        hint = "write `volumes: {NAME: {type: TYPE, options: {KEY: VALUE}, subvolumes: [NAME]}}`, and nothing deeper"
        self._problems.add(f"more than {DEPTH_MAX} levels of nesting; nothing is read from here on", place, hint)

    def _position_of(self, found: re.Match[str]) -> Position:
        before = self._problems.source.split(self._text[: found.start()])
        return Position(len(before), len(before[-1]) + 1)

    # --- document structure, outermost first

    def _document(self) -> None:
        self._next()  # stream start
        event = self._next()
        if isinstance(event, yaml.StreamEndEvent):
            return
        event = self._next()
        if isinstance(event, yaml.MappingStartEvent):
            for key in self._keys(event, ("volumes",), "at the top of a spec"):
                if key == "volumes":
                    self._volumes()
        elif not (isinstance(event, yaml.ScalarEvent) and _is_nothing(event)):
            self._wrong(event, "a spec is a mapping", "write `volumes:` and the volumes below it, indented")
        self._next()  # document end
        event = self._next()
        if not isinstance(event, yaml.StreamEndEvent):
            self._problems.add("a second document", self._place, "write all volumes below one `volumes:`")

    def _volumes(self) -> None:
        event = self._value()
        if not isinstance(event, yaml.MappingStartEvent):
            self._wrong(event, "`volumes` is a mapping of names to volumes", "write each as `NAME: {type: TYPE}`")
            return
        while not isinstance(event := self._next(), yaml.MappingEndEvent):
            self._volume(self._word(event, "a volume's name"))
            self._problems.volume = None

    def _volume(self, name: Word) -> None:
        is_first = self._problems.source.begins_line(self._place)
        before = len(self._problems.found)
        self._problems.volume = name.text if type(name) is Word and is_first else None
        event = self._value()
        # Anything else may be the rest of an unquoted password with brackets.
        is_name = type(name) is Word and (is_first or isinstance(event, yaml.MappingStartEvent))
        draft = Draft(name if is_name else None, flawed=not is_name)
        if is_name:
            self._problems.volume = name.text
            self._redactor.reveal(name)
        if isinstance(event, yaml.MappingStartEvent):
            for key in self._keys(event, _VOLUME_KEYS, "of a volume"):
                if key == "type":
                    draft.type = self._type = self._word(self._value(), "a type")
                    self._redactor.reveal_label(draft.type)
                elif key == "options":
                    self._options(draft)
                elif key == "subvolumes":
                    self._subvolumes(draft)
        else:
            self._wrong(event, "a volume is a mapping", "write `{type: TYPE, options: {...}, subvolumes: [...]}`")
        draft.flawed |= len(self._problems.found) > before
        self._assembly.add(draft)
        self._type = None

    def _options(self, draft: Draft) -> None:
        event = self._value()
        if not isinstance(event, yaml.MappingStartEvent):
            self._wrong(event, "`options` is a mapping", "write `{KEY: VALUE}`, or leave `options` out")
            return
        while not isinstance(event := self._next(), yaml.MappingEndEvent):
            key = self._word(event, "an option's key")
            self._redactor.add_key(key)
            self._reveal_key(key)
            value = self._word(self._value(), "an option's value")
            if type(key) is Word and type(value) is Word:
                draft.options.append(Option(key, value))

    def _subvolumes(self, draft: Draft) -> None:
        event = self._value()
        if not isinstance(event, yaml.SequenceStartEvent):
            self._wrong(event, "`subvolumes` is a list", "write `[NAME, NAME]`, or leave `subvolumes` out")
            return
        while not isinstance(event := self._next(), yaml.SequenceEndEvent):
            word = self._word(event, "a subvolume's name")
            if type(word) is Word:
                draft.subvolumes.append(word)

    # --- helpers

    def _keys(self, mapping: yaml.Event, known: tuple[str, ...], where: str) -> Iterator[str]:
        """Yield each known key of a mapping once. The caller must consume a key's value before taking the next key."""
        seen = set()
        while not isinstance(event := self._next(), yaml.MappingEndEvent):
            name = event.value if isinstance(event, yaml.ScalarEvent) else None
            word = Word(name or "", self._place, self._end)
            if name is not None:
                self._reveal_key(word)
            if name in known and name not in seen:
                seen.add(name)
                yield name
                continue
            if name is None:
                self._wrong(event, "a key is one word", f"known here: {', '.join(known)}")
            elif name in seen:
                self._problems.add(f"a second `{name}` {where}", self._place, "keep one of them")
            else:
                near = nearest(name.lower(), known)
                hint = f"did you mean `{near}`?" if near else f"known here: {', '.join(known)}"
                self._problems.add(t"unknown key {word} {where}", self._place, hint)
            self._skip(self._next())

    def _reveal_key(self, key: Word) -> None:
        """Reveal the last event as a key if a colon follows. In brackets, any word without one is a key too."""
        if _COLON.match(self._problems.source.line(self._end) or "", self._end.column - 1):
            self._redactor.reveal_label(key)

    def _word(self, event: yaml.Event, what: str) -> Word:
        """Return a scalar's word. If the event is not a valid scalar, record a problem and return `Flawed`."""
        place, end = self._place, self._end
        if not isinstance(event, yaml.ScalarEvent):
            self._wrong(event, f"{what} is one word", "give a single value; one with special characters in quotes")
            return Flawed("", place)
        if event.tag == _BINARY:
            text = self._binary(event.value)
        elif _is_nothing(event):
            self._problems.add(f"{what} is missing", place, 'write "" for the empty word')
            text = None
        else:
            text = self._filler.scalar(event.value, place, end)
        return Flawed("", place) if text is None else Word(text, place, end)

    def _binary(self, text: str) -> str | None:
        try:
            octets = base64.b64decode("".join(text.split()), validate=True)
        except ValueError:
            self._problems.add("!!binary that is no base64", self._place, "give the bytes in base64")
            return None
        return self._filler.scalar(octets.decode(errors="surrogateescape"), self._place, self._end, parameters=False)

    def _wrong(self, event: yaml.Event, message: str, hint: str) -> None:
        """Record that `event` is of the wrong kind, and skip it and its contents."""
        if isinstance(event, yaml.AliasEvent):
            message, hint = (
                "an alias (*), which a spec cannot have",
                "write the value again; quote it if it is meant as text",
            )
        self._problems.add(message, self._place, hint)
        self._skip(event)

    def _skip(self, event: yaml.Event) -> None:
        """Skip everything that is nested inside `event`."""
        outside = self._depth - isinstance(event, yaml.CollectionStartEvent)
        while self._depth > outside:
            self._next()

    def _value(self) -> yaml.Event:
        """Return the first event of the current key's value. Problems with an empty value are reported at the key."""
        key_place = self._place
        event = self._next()
        if isinstance(event, yaml.ScalarEvent) and _is_nothing(event):
            self._place = key_place
        return event

    def _next(self) -> yaml.Event:
        event = next(self._events)
        if event.start_mark is not None and event.end_mark is not None:
            self._place = _position(event.start_mark)
            self._end, self._read = _position(event.end_mark), event.end_mark.index
        if isinstance(event, yaml.CollectionStartEvent):
            self._depth += 1
            if self._depth > DEPTH_MAX:
                self._too_deep(self._place)
                raise _Stop
        elif isinstance(event, yaml.CollectionEndEvent):
            self._depth -= 1
        tag = getattr(event, "tag", None)
        if tag is not None and not (tag == _BINARY and isinstance(event, yaml.ScalarEvent)):
            hint = "remove it: all is text; put a value that begins with ! in quotes"
            self._problems.add("a tag (!), which a spec cannot have", self._place, hint)
        return event


def _described(error: object) -> str:
    return f"YAML: {printable(_FOUND.sub(REDACTED, str(error)))}"


def _position(mark: Any) -> Position:
    return Position(mark.line + 1, mark.column + 1)


def _is_nothing(event: yaml.ScalarEvent) -> bool:
    """Return whether this is the empty scalar that YAML produces for an omitted value."""
    return event.value == "" and event.implicit[0] and event.style in (None, "")
