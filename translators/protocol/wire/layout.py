"""Message layouts, compiled to Python code.

A layout is written as `name:kind name:kind`. In the generated source, one `Struct` packs each run of adjacent
fixed-size fields, and nothing is looked up while a message is encoded or decoded. Interpreting the layout field by
field would be several times slower.
"""

from __future__ import annotations

import errno
from collections.abc import Callable, Iterator, Sequence
from struct import Struct
from struct import error as StructError
from typing import Any, Final

from volgraph.graph import fail
from volgraph.graph.lazy_attrs import frozen

Scope = dict[str, Any]
"""The global namespace of a generated function."""


@frozen
class Kind:
    """The wire format of one field type. A failed fop sends `zero` as the field's value.

    A fixed-size field has a struct `format`. Its `pack` and `unpack` convert between the value and the struct's number
    or bytes, if these differ. For a variable-size field, `pack` returns the encoded bytes and `unpack` takes the
    reader.
    """

    zero: Any
    format: str = ""
    pack: Callable[[Any], Any] | None = None
    unpack: Callable[[Any], Any] | None = None


class Layout:
    def __init__(self, fields: str, kinds: dict[str, Kind]) -> None:
        self.names: Final = [field.split(":")[0] for field in fields.split()]
        self.kinds: Final = [kinds[field.split(":")[1]] for field in fields.split()]

    def writing(self, values: Sequence[str], scope: Scope) -> list[str]:
        """Return source lines that encode a message, given an expression for each field in `values`.

        The generated code raises EINVAL for a number that does not fit its field.
        """
        packed = []
        for place, (kind, value) in enumerate(zip(self.kinds, values, strict=True)):
            scope[f"pack{place}"] = kind.pack
            packed.append(value if kind.pack is None else f"pack{place}({value})")
        parts = []
        for first, last in self._runs():
            if self.kinds[first].format:
                scope[f"form{first}"] = self._form(first, last).pack
                parts.append(f"form{first}({', '.join(packed[first:last])})")
            else:
                parts.append(packed[first])
        scope |= {"UNFIT": (StructError, ValueError), "unfit": _unfit}
        return [
            "try:",
            f"    return {' + '.join(parts)}",
            "except UNFIT as error:",
            "    raise unfit(error) from error",
        ]

    def reading(self, scope: Scope, unread: Sequence[str] = ()) -> list[str]:
        """Return source lines that decode a message into the variables v0, v1 and so on.

        The generated code raises `ProtocolError` for a malformed message and `OSError` for an invalid value. The
        fixed-size fields named in `unread` are left as bytes.
        """
        lines = []
        for first, last in self._runs():
            if self.kinds[first].format:
                scope[f"form{first}"] = form = self._form(first, last)
                values = "".join(f"v{place}, " for place in range(first, last))
                lines += [
                    "start = reader.position",
                    f"if start + {form.size} > reader.end: reader.fixed(form{first})",  # raises with details
                    f"{values}= form{first}.unpack_from(reader.data, start)",
                    f"reader.position = start + {form.size}",
                ]
            else:
                lines.append(f"v{first} = reader")
            for place in range(first, last):
                scope[f"unpack{place}"] = unpack = self.kinds[place].unpack
                if unpack is not None and self.names[place] not in unread:
                    lines.append(f"v{place} = unpack{place}(v{place})")
        return lines

    def zeros(self, first: int) -> bytes:
        """Return the encoded fields of a failed fop, starting at index `first`."""
        return b"".join(map(_zero, self.kinds[first:]))

    def _runs(self) -> Iterator[tuple[int, int]]:
        """Yield the index range of each run of adjacent fixed-size fields and of each variable-size field."""
        first = 0
        while first < len(self.kinds):
            last = first
            while last < len(self.kinds) and self.kinds[last].format:
                last += 1
            yield first, max(last, first + 1)
            first = max(last, first + 1)

    def _form(self, first: int, last: int) -> Struct:
        return Struct(">" + "".join(kind.format for kind in self.kinds[first:last]))


def function(head: str, lines: Sequence[str], scope: Scope) -> Callable[..., Any]:
    """Compile a function. `head` is its name and parameter list."""
    exec("\n    ".join([f"def {head}:", *lines]), scope)
    made: Callable[..., Any] = scope[head.partition("(")[0]]
    return made


def _unfit(error: Exception) -> OSError:
    return fail(errno.EINVAL, f"a value that its field cannot hold: {error}")


def _zero(kind: Kind) -> bytes:
    value = kind.zero if kind.pack is None else kind.pack(kind.zero)
    return Struct(">" + kind.format).pack(value) if kind.format else bytes(value)
