"""The volfile parser.

    file    : volume+
    volume  : "volume" WORD type options? subvolumes? options? "end-volume"
    type    : "type" WORD
    options : ( "option" WORD WORD )+
    subvolumes : "subvolumes" WORD+

Line endings are not significant in the grammar and are used only for error recovery. After an error, the parser resumes
at `volume`, at `end-volume` or at the next keyword that starts a line. It reports no further errors for the same line,
so that each mistake is reported once.

In the "1.3" dialect, the statements of a volume may be repeated and come in any order. Subvolumes accumulate, and the
last value of a repeated option wins.
"""

from collections.abc import Iterator
from string.templatelib import Template

from .assembly import Assembly, Draft
from .errors import Problems, nearest
from .fill import Filler
from .lexer import Flawed, Keyword, Token
from .printer import quote
from .problem import shown
from .redaction import Text
from .source import Position
from .volume import Option, Word

_EXPECTED = "expected `option`, `subvolumes` or `end-volume`"
_FORMS = {
    "volume": "write `volume NAME`",
    "type": "write `type CATEGORY/NAME`",
    "option": 'write `option KEY VALUE`; the empty value is ""',
    "subvolumes": "write `subvolumes NAME...`, or leave the line out",
}
_STATEMENTS = ("type", "option", "subvolumes", "end-volume")
_TUNING_TYPES = ("performance/", "testing/performance/", "debug/io-stats")
"""Prefixes of the types whose options are mostly ignored. Generated volfiles compute their sizes in backticks."""


class Parser:
    """Parses one volfile into an `Assembly`."""

    def __init__(
        self, tokens: Iterator[Token], filler: Filler, assembly: Assembly, problems: Problems, *, any_order: bool
    ) -> None:
        self._tokens = tokens
        self._filler = filler
        self._assembly = assembly
        self._problems = problems
        self._redactor = problems.redactor
        self._any_order = any_order
        self._draft = Draft(None)  # the volume being parsed
        self._line = 0  # the line of the last token consumed
        self._follows_end = False  # that token is `end-volume`
        self._error_line = 0  # the line of the last error
        self._unclosed = 0  # volumes interrupted by another `volume`, whose `end-volume` may still follow
        self._token = next(tokens)

    def file(self) -> None:
        """Parse all volumes."""
        while not self._at(""):
            if self._at("volume"):
                has_name = self._may_begin_volume()
                self._volume(self._take(), has_name=has_name)
            else:
                self._outside()

    def _may_begin_volume(self) -> bool:
        """Return False if the next token is in the middle of a statement's line, as a word of a passphrase is."""
        return self._follows_end or self._begins_line(self._token)

    def _volume(self, keyword: Token, *, has_name: bool = True) -> None:
        """Parse one volume. Its `keyword`, which may be misspelt, has already been consumed."""
        name = self._token if has_name and type(self._token) is Word else None
        draft = self._draft = Draft(name, flawed=name is None or not isinstance(keyword, Keyword))
        self._problems.volume = name.text if name is not None else None
        if name is not None:
            self._redactor.reveal(name)
        self._value_after(keyword, t"a name")
        while not isinstance(token := self._token, Keyword) or token.text not in ("volume", ""):
            if not isinstance(token, Keyword):
                self._unexpected_in_volume(token)
            elif token.text == "option":
                self._option()
            elif token.text == "type":
                self._type()
            elif token.text == "end-volume":
                break
            else:
                self._subvolumes()
        self._end()
        self._assembly.add(draft)
        self._problems.volume = None
        self._draft = Draft(None)

    def _end(self) -> None:
        """Consume `end-volume`, or report that it is missing."""
        draft = self._draft
        if self._at("end-volume"):
            self._problems.volume = None  # cleared first: the next token is outside the volume
            self._take()
        elif draft.name is None or draft.flawed:
            return
        elif self._at("volume"):
            hint = "write `end-volume` before it: volumes do not nest, a parent names its children in `subvolumes`"
            message = f"`volume` inside volume {shown(draft.name.text)}, which has no `end-volume`"
            self._error(message, self._token, hint)
            self._unclosed += 1
        else:
            hint = "write `end-volume` on a line of its own after its last line"
            self._error(f"volume {shown(draft.name.text)} has no `end-volume`", draft.name, hint)

    def _type(self) -> None:
        keyword = self._take()
        word = self._value_after(keyword, t"a type, such as storage/posix")
        draft = self._draft
        if word is None:
            return
        self._redactor.reveal_label(word)
        if draft.type is not None:
            if not (self._any_order and word == draft.type):
                self._error("a second `type` in one volume", keyword, t"it is {draft.type} above; keep one")
            return
        if (draft.options or draft.subvolumes) and not self._any_order:
            hint = 'move this line up, right below `volume` (or read the file in the dialect "1.3")'
            self._error("`type` must come first in a volume", keyword, hint)
        draft.type = word

    def _option(self) -> None:
        keyword = self._take()
        self._filler.may_skip_commands = str(self._draft.type or "").startswith(_TUNING_TYPES)
        key = self._word_after(keyword, t"a key and a value")  # this reads ahead one word, which is the value
        self._filler.may_skip_commands = False
        if key is None:
            return
        self._redactor.add_key(key)
        name, sign, wanted = key.text.partition("=")
        if sign or not self._begins_line(self._token):  # a lone word may be a value that lacks its key
            self._redactor.reveal_label(key)
        if name and sign and isinstance(self._token, Keyword):
            label = self._redactor.label(key)
            hint = t"write `option {label:bare} {key.with_text(quote(wanted)):bare}`"
            self._error(t"no blank between {label} and its value", key, hint)
        value = self._value_after(keyword, t"a value for {key}")
        if type(key) is Word and type(value) is Word:
            self._draft.options.append(Option(key, value))

    def _subvolumes(self) -> None:
        draft = self._draft
        keyword = self._take()
        repeated = bool(draft.subvolumes) and not self._any_order
        if repeated:
            self._error("a second `subvolumes` in one volume", keyword, "write all names after the first")
        first = self._word_after if "=" in self._assembly.volumes else self._value_after
        word = first(keyword, t"the name of at least one volume")
        while word is not None:
            if type(word) is Word and not repeated:
                draft.subvolumes.append(word)
            if isinstance(self._token, Keyword) or self._is_misspelt_keyword(self._token):
                return
            word = self._word_after(keyword, t"")

    def _word_after(self, keyword: Token, wanted: Template) -> Word | None:
        """Consume the next word of the statement that `keyword` started, or report its absence and return None."""
        token = self._token
        if not isinstance(token, Keyword):
            self._take()
            if type(token) is Flawed:
                self._draft.flawed = True
            return token
        needs = t"`{_as_word(keyword):bare}` needs " + wanted
        if not self._begins_line(token):
            hint = f'to use it as a word, write it in quotes: "{token.text}"'
            self._error(needs + t"; `{token.text}` is a keyword", token, hint)
            self._take()
            return Flawed(token.text, token.position)
        if self._line != self._error_line:
            self._error(needs, keyword, _FORMS.get(keyword.text.lower()))
        return None

    def _value_after(self, keyword: Token, wanted: Template) -> Word | None:
        """Like `_word_after`, but report and skip a `=` before the value, as other formats would have it."""
        word, behind = self._word_after(keyword, wanted), self._token
        if word is None or word.text != "=" or isinstance(behind, Keyword) or self._begins_line(behind):
            return word
        self._error("a volfile has no `=` before a value", word, "leave out the =")
        self._take()
        return behind

    def _unexpected_in_volume(self, word: Word) -> None:
        """Report a word found where a keyword is expected, and skip to the next statement."""
        draft = self._draft
        continues = not self._begins_line(word)
        self._take()
        near = nearest(word.text.lower(), _STATEMENTS)
        whole = f"{draft.options[-1].value} {word}" if continues and draft.options else ""
        if continues and not (draft.options or draft.flawed):  # the rest of a name or a type
            self._redactor.reveal_label(word)
        hint: Text
        if near is not None:
            hint = f"did you mean `{near}`?"
            self._redactor.reveal_misspelling(word, near)
        elif whole.isprintable() and 0 < len(whole) <= 80:
            both = Word(quote(whole), draft.options[-1].value.position, word.end)
            hint = t"a value with blanks must be in quotes: {both:bare}"
        else:
            hint = "a word with blanks must be in quotes; a comment begins with #"
        expected = _EXPECTED if draft.type is not None else "expected `type`"
        self._error(t"{expected}, found {word}", word, hint)
        while not self._may_read_on():
            self._take()

    def _outside(self) -> None:
        """Report text between volumes, and skip it."""
        may_begin_volume = self._may_begin_volume()
        self._problems.muted = not isinstance(self._token, Keyword)  # `_take` reads ahead one word; mute its errors
        token = self._take()
        self._problems.muted = False
        if isinstance(token, Keyword):
            self._keyword_outside(token)
            return
        hint = "write `volume NAME` first"
        is_misspelt = may_begin_volume and self._redactor.reveal_misspelling(token, "volume")
        if token.text == "volumes:":
            self._redactor.reveal(token)
            hint = "this looks like YAML: give the file a name that ends in .yaml"
        elif is_misspelt and not isinstance(self._token, Keyword):
            self._error(t"expected `volume`, found {token}", token, "did you mean `volume`?")
            self._volume(token)
            return
        self._error(t"expected `volume`, found {token}", token, hint)
        self._assembly.name_lost |= self._skip_to_volume()

    def _keyword_outside(self, keyword: Keyword) -> None:
        if self._unclosed:  # the rest of a volume that another `volume` interrupted, which was reported there
            self._unclosed -= 1
        elif keyword.text == "end-volume":
            self._error("`end-volume` without a `volume`", keyword, "remove it, or begin the volume with `volume NAME`")
        else:
            self._error(f"`{keyword.text}` outside a volume", keyword, "begin the volume with `volume NAME`")
            self._assembly.name_lost = True
        if keyword.text != "end-volume":
            self._skip_to_volume()

    def _skip_to_volume(self) -> bool:
        """Skip text outside volumes. Return True if it looks like a volume's body whose `volume` line is missing."""
        inside = False
        self._problems.muted = True
        while not (self._at("volume") or self._at("end-volume") or self._at("")):
            inside |= isinstance(self._take(), Keyword)
        self._problems.muted = False
        if self._at("end-volume"):
            self._take()
            inside = True
        return inside

    def _is_misspelt_keyword(self, word: Word) -> bool:
        """Return whether `word` starts a line and is probably a misspelt keyword."""
        if not self._begins_line(word) or word.text in self._assembly.volumes:
            return False
        return self._problems.nearest(word.text.lower(), _STATEMENTS) is not None

    def _may_read_on(self) -> bool:
        """Return whether the next token starts a statement, so that parsing can resume there after an error."""
        token = self._token
        if not isinstance(token, Keyword):
            return self._is_misspelt_keyword(token)
        return token.text in ("volume", "end-volume", "") or self._begins_line(token)

    def _begins_line(self, token: Token) -> bool:
        return _place(token).line != self._line

    def _at(self, text: str) -> bool:
        token = self._token
        return isinstance(token, Keyword) and token.text == text

    def _take(self) -> Token:
        token = self._token
        self._line, self._follows_end = _place(token).line, self._at("end-volume")
        if type(token) is Flawed:
            self._error_line = self._line
        self._token = next(self._tokens)
        return token

    def _error(self, message: Text, at: Token, hint: Text | None) -> None:
        """Record a problem, unless the line already has one, which would stem from the same mistake."""
        position = _place(at)
        self._draft.flawed = True
        if position.line != self._error_line:
            self._error_line = position.line
            self._problems.add(message, position, hint)


def _as_word(token: Token) -> Word:
    return token if isinstance(token, Word) else Word(token.text)


def _place(token: Token) -> Position:
    assert token.position is not None
    return token.position
