"""Detection of confusable and invisible characters, which come from text pasted from web pages or word processors.

They are valid in names and values, so they are not errors in themselves. But if a line has an error, they are its
likely cause, and the user cannot see them.
"""

import re
import unicodedata

_DASHES = "\u2010-\u2015\u2212"
_BLANKS = "\u00a0\u2000-\u200a\u202f\u205f\u3000"
_INVISIBLE = "\u00ad\u200b-\u200f\u202a-\u202e\u2060\ufeff"
_QUOTES = "\u201c-\u201f\u00ab\u00bb"
_APOSTROPHES = "\u2018-\u201b"  # only at either end of a word; elsewhere they are part of a name
_INSTEAD = {
    f"[{_DASHES}]": "write a plain -",
    f"[{_BLANKS}]": "write a plain blank",
    f"[{_INVISIBLE}]": "remove it: it cannot be seen",
    rf"[{_QUOTES}]|(?<!\S)[{_APOSTROPHES}]|[{_APOSTROPHES}](?!\S)": 'write a plain ", or nothing',
}


def lookalike(line: str, *, dashes: bool = True) -> str | None:
    """Describe the first such character in a line: its column, its name and what to write instead."""
    if line.startswith("```"):
        return "this line belongs to the page that the text was copied from: remove it"
    if line.isascii():
        return None
    wanted = list(_INSTEAD)[not dashes :]
    found = min(((match.start(), each) for each in wanted if (match := re.search(each, line))), default=None)
    if found is None:
        return None
    place, kind = found
    return f"column {place + 1} is U+{ord(line[place]):04X} {unicodedata.name(line[place])}: {_INSTEAD[kind]}"
