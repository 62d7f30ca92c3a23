"""Layouts: how the fields of one message stand on the wire.

A layout is written as `name:kind name:kind`. It becomes Python source: one `Struct` packs all neighbouring fields of
fixed size, and nothing is looked up while a message is written or read. Reading it field by field would take several
times as long.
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
"""What the names in the source of a function stand for."""


@frozen
class Kind:
    """How one kind of field stands on the wire. A failed fop sends `zero` as its value.

    A field of fixed size has a struct `format`. `pack` and `unpack` then convert between the value and the number or
    bytes of the struct, where these differ. For a field of variable size, `pack` returns its bytes, and `unpack` takes
    the reader.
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
        """The lines that return the bytes of a message. `values` are the expressions of its fields. EINVAL for a number
        that its field cannot hold."""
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
        """The lines that read a message, and put its fields into v0, v1 and so on. ProtocolError if it cannot be read;
        OSError if a value is not allowed. `unread`: fields of fixed size that stay bytes."""
        lines = []
        for first, last in self._runs():
            if self.kinds[first].format:
                scope[f"form{first}"] = form = self._form(first, last)
                values = "".join(f"v{place}, " for place in range(first, last))
                lines += [
                    "start = reader.position",
                    f"if start + {form.size} > reader.end: reader.fixed(form{first})",  # which says what is missing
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
        """The fields of a failed fop, from `first` on."""
        return b"".join(map(_zero, self.kinds[first:]))

    def _runs(self) -> Iterator[tuple[int, int]]:
        """The places of neighbouring fields of fixed size, and those of each other field."""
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
    """Compile a function. `head` is its name with its parameters."""
    exec("\n    ".join([f"def {head}:", *lines]), scope)
    made: Callable[..., Any] = scope[head.partition("(")[0]]
    return made


def _unfit(error: Exception) -> OSError:
    return fail(errno.EINVAL, f"a value that its field cannot hold: {error}")


def _zero(kind: Kind) -> bytes:
    value = kind.zero if kind.pack is None else kind.pack(kind.zero)
    return Struct(">" + kind.format).pack(value) if kind.format else bytes(value)
