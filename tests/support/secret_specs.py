"""Generate broken specs around a marked password, as volfiles and as YAML."""

import random
import traceback
from collections.abc import Iterator

import attrs

from volgraph import Translator, option
from volgraph.graph.options import OptionType, integer

MARK = "Xy7"
"""Every run of letters in a generated password has this, so that any fragment in an output is noticed."""


def _read_token(text: str) -> str:
    if not text.isalnum():
        raise ValueError(f"'{text}' is not a token")
    return text


@attrs.define(eq=False)
class Vault(Translator):
    """A plugin whose secret has a key that is ordinary in another type, and which quotes it in all its errors."""

    type_name = "features/vault"
    directory: str = option(OptionType("token", _read_token), secret=True)
    retries: int = option(integer(), default=0)

    def __attrs_post_init__(self) -> None:
        if self.directory.endswith("a"):
            raise ValueError(f"{self.directory!r} has expired")

    def problems(self):
        yield "directory", f"{self.directory} is too short", f"write {self.directory}-{self.directory}"


TYPES = {"features/vault": Vault}
VOLUMES = (
    ("protocol/client", "password", {"remote-host": "127.0.0.1", "remote-port": "1", "remote-subvolume": "b"}),
    ("protocol/server", "auth.login.anna.password", {"listen-port": "1", "auth.login.disk.allow": "anna"}),
    ("features/vault", "directory", {"retries": "3"}),
)
SPECIALS = (
    *" \t\\`\"'#$*!@&%|>?:,-=[]{}\0\x1b\xa0\u2028\u201c\udcff",
    *(": ", " #", "${", "}}", "}},", "- ", ", ", "!!", "\n", "\n          ", "\\\n", " = "),
    *("${Xy7}", "`Xy7`", "\\x", "!Xy7!"),
)
KEYWORDS = (" volume ", " type ", " option ", " subvolumes ", " end-volume ")


def password(rng: random.Random) -> str:
    parts = [rng.choice(SPECIALS) if rng.random() < 0.3 else "", f"{MARK}{rng.choice('ab')}"]
    for _ in range(rng.choice((0, 0, 1, 1, 2))):
        # After a line break, a keyword or a key starts a statement like any other.
        after_break = any(each in "".join(parts) for each in "\n\u2028")
        parts += [rng.choice(" \\`\"'*!@" if after_break else SPECIALS + KEYWORDS), f"{MARK}{rng.choice('ab')}"]
    return "".join(parts)


def _misspelled(word: str, rng: random.Random) -> str:
    at = rng.randrange(len(word))
    return rng.choice((word[:at] + word[at + 1 :], word.upper(), "pw", "token"))


def _volfile(kind: str, options: list[tuple[str, str, str]], rng: random.Random) -> list[str]:
    body = [f"  option {key}{separator or ' '}{value}" for key, separator, value in options]
    if kind != "protocol/client":
        body.insert(rng.choice((0, len(body))), "  subvolumes disk")
    body.insert(0 if rng.random() < 0.8 else len(body), f"  type {kind}")
    disk = ["volume disk", "  type storage/posix", "  option directory /srv/disk", "end-volume"]
    return [*disk, "volume top", *body, "end-volume"]


def _yaml(kind: str, options: list[tuple[str, str, str]], rng: random.Random) -> list[str]:
    pairs = [f"{key}{separator or ': '}{value}" for key, separator, value in options]
    if rng.random() < 0.3:
        body = [f"    options: {{{rng.choice((', ', ',')).join(pairs)}}}"]
    else:
        body = ["    options:", *(f"      {each}" for each in pairs)]
    if kind != "protocol/client":
        body.append("    subvolumes: [disk]")
    body.insert(0 if rng.random() < 0.7 else len(body), f"    type: {kind}")
    return [
        "volumes:",
        "  disk:",
        "    type: storage/posix",
        "    options:",
        "      directory: /srv/d",
        "  top:",
        *body,
    ]


def _damage(lines: list[str], rng: random.Random) -> str:
    """Make one slip of the keyboard in the secret's line or above it, and return the text."""
    secret = next(number for number, line in enumerate(lines) if MARK in line)
    above = rng.choice((secret - 1, rng.randrange(secret)))
    match rng.randrange(10):
        case 0:  # an unclosed quote
            start, _, last = lines[above].rpartition(" ")
            lines[above] = f"{start} {rng.choice('"\'')}{last}"
        case 1 if lines[0] == "volume disk" or ": " in lines[secret].partition(MARK)[0].replace("options: ", ""):
            # In YAML without `: `, the joined lines would be one valid value.
            lines[secret - 1 : secret + 1] = [f"{lines[secret - 1]} {lines[secret].strip()}"]
        case 2:
            lines[secret] = " " * rng.randrange(10) + lines[secret].lstrip()
        case 3 if lines[0] == "volume disk":
            lines[secret] = lines[secret].replace("option", rng.choice(("", "opton", "#")), 1)
        case 4:
            del lines[above]
        case 5:
            lines.insert(secret, lines[secret])
        case 6:
            lines[secret] += f" # was {MARK}c"
        case 7 if lines[0] == "volume disk":
            return " ".join(each.strip() for each in lines) + "\n"
    return "\n".join(lines) + "\n"


def broken_specs(format: str, seed: int, count: int) -> Iterator[str]:
    """Yield specs whose password has special characters, and which may have up to two other mistakes."""
    rng = random.Random(seed)
    for _ in range(count):
        kind, key, ordinary = rng.choice(VOLUMES)
        value, separator = password(rng), ""
        match rng.randrange(8):
            case 0:
                key = _misspelled(key, rng)
            case 1:
                kind = _misspelled(kind, rng)
            case 2:
                separator = rng.choice(("=", ":", " = ", "\xa0"))
            case 3:
                separator = "\n    " if format == "vol" else ":\n          "
            case 4:
                value = f'"{value}"'
        options = [(name, "", text) for name, text in ordinary.items()]
        options.insert(rng.randrange(len(options) + 1), (key, separator, value))
        yield _damage((_volfile if format == "vol" else _yaml)(kind, options, rng), rng)


def all_text_of(error: BaseException | None) -> str:
    """Return what a traceback, a debugger or an error tracker shows of an exception, also of a suppressed context."""
    if error is None:
        return ""
    shown = [*traceback.format_exception_only(error), repr(error), repr(vars(error))]
    shown += [repr(attrs.asdict(problem)) for problem in getattr(error, "problems", ())]
    return "\n".join([*shown, all_text_of(error.__cause__), all_text_of(error.__context__)])
