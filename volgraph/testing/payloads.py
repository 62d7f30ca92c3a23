"""The test data that the kit writes to files, and compact ways to show it in a report."""

from random import Random

ALPHABET = bytes(range(256))
PERIOD = ALPHABET + b"\xff"
"""The cycle of a payload. Its length is prime, so that data from the wrong page or block differs."""


def payload(size: int, start: int = 0) -> bytes:
    """Return `size` bytes that cycle through all 256 byte values, from the `start`-th one."""
    start %= len(PERIOD)
    return (PERIOD * ((start + size) // len(PERIOD) + 1))[start : start + size]


def mixed_payload(size: int, seed: int = 0) -> bytes:
    """Return `size` bytes: a `payload`, which compresses well, and then a random half, which does not."""
    regular = min(size, max(len(ALPHABET), size // 2))
    return payload(regular, seed) + Random(seed).randbytes(size - regular)


def as_source(value: object) -> str:
    """Like `repr`, but a payload at the start of a byte string is written as the call that makes it."""
    if not isinstance(value, bytes) or not value:
        return repr(value)
    start = max((value[0], len(ALPHABET)), key=lambda start: _common_prefix(value, payload(2, start)))
    size = _common_prefix(value, payload(len(value), start))
    if size < len(ALPHABET):
        return repr(value)
    call = f"payload({size}, {start})" if start else f"payload({size})"
    return f"{call} + {value[size:]!r}" if value[size:] else call


def excerpts(found: bytes, expected: bytes) -> tuple[str, str]:
    """Show two long byte strings by their sizes and the bytes at their first difference."""
    at = _common_prefix(found, expected)
    return f"{len(found)} bytes with {found[at : at + 8]!r} at {at}", f"{len(expected)} with {expected[at : at + 8]!r}"


def _common_prefix(one: bytes, other: bytes) -> int:
    differing = (at for at, (a, b) in enumerate(zip(one, other, strict=False)) if a != b)
    return next(differing, min(len(one), len(other)))
