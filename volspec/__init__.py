"""Parsing and printing of specs, as volfiles or YAML, with positioned errors. Independent of any translator.

Suggested reading order:

    source, volume, spec        source text, words and the `Spec` value
    printer                     formatting a spec as text
    problem, errors             error reporting
    redaction                   which parts of a spec an error may quote
    lookalikes                  confusable characters in pasted text
    decoding                    the encodings of specs, keys and credentials
    durability                  syncs of local files
    fill, lexer, parser         volfiles: escapes and substitution, tokens, grammar
    yaml_form                   the YAML reader
    assembly, reading           checks across volumes; `parse` and `load`
"""

# ruff: noqa: E402
import os

# In a checkout this package is reached through a link. A debugger must see the real paths, or no breakpoint stops.
__path__[:] = map(os.path.realpath, __path__)

from .assembly import build
from .decoding import EncodingError, decode_text
from .errors import SpecError, nearest
from .fill import CommandRunner, Params
from .problem import Problem
from .reading import Dialect, Format, load, parse, parse_yaml
from .source import Position
from .spec import Spec
from .volume import Option, Volume, Word

__all__ = [
    "CommandRunner",
    "Dialect",
    "EncodingError",
    "Format",
    "Option",
    "Params",
    "Position",
    "Problem",
    "Spec",
    "SpecError",
    "Volume",
    "Word",
    "build",
    "decode_text",
    "load",
    "nearest",
    "parse",
    "parse_yaml",
]
