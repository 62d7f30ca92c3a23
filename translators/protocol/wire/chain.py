"""The `chain` message: a compound request whose fops are executed in order until one fails.

This is a volgraph extension. A client sends it only if the server advertised `CHAIN_KEY` at attach time. The credential
in the header applies to all calls in the chain.

    request    the number of calls; for each, its procedure and its arguments, encoded as in a single call
    reply      the number of results; each encoded as in a single reply. A failed result is always the last
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from volgraph.graph import ProtocolError

from .procedures import PROCEDURES, Procedure
from .xdr import WORD, Reader, opaque

CHAIN = 1024
"""The procedure number, well above those that GlusterFS uses."""
CALLS_MAX = 16
CALL_BYTES_MAX = 64 * 1024
"""Maximum size of one call or one result."""
CHAINED = frozenset(("inodelk", "finodelk", "entrylk", "fentrylk", "xattrop", "fxattrop"))
"""The fops that a chain may contain. None of them opens a file or has a large reply."""


def encode_calls(procedures: Sequence[Procedure], bodies: Sequence[bytes]) -> bytes:
    """Encode a chain request. `bodies` holds the encoded arguments of each call."""
    assert len(bodies) <= CALLS_MAX
    calls = [WORD.pack(procedure.number) + opaque(body) for procedure, body in zip(procedures, bodies, strict=True)]
    return WORD.pack(len(calls)) + b"".join(calls)


def read_calls(reader: Reader) -> list[tuple[Procedure, Reader]]:
    """Return the calls of a chain, each with a reader positioned at its arguments."""
    calls: list[tuple[Procedure, Reader]] = []
    for _ in range(_count(reader)):
        procedure = PROCEDURES.get(reader.word())
        if procedure is None or procedure.fop not in CHAINED:
            raise ProtocolError("a chain with a call that it may not have")
        calls.append((procedure, Reader(reader.opaque(CALL_BYTES_MAX))))
    reader.done()
    return calls


def encode_results(results: Sequence[bytes]) -> bytes:
    """Encode a chain reply. `results` holds the encoded result of each call."""
    return WORD.pack(len(results)) + b"".join(map(opaque, results))


def read_results(reader: Reader, procedures: Sequence[Procedure]) -> list[tuple[Any, OSError | None]]:
    """Return `(reply, error)` for each call that was executed, in order. Only the last can have an error."""
    count = _count(reader)
    results: list[tuple[Any, OSError | None]] = []
    for procedure in procedures[:count]:
        result = Reader(reader.opaque(CALL_BYTES_MAX))
        try:
            results.append((procedure.decode_reply(result), None))
        except OSError as error:
            results.append((None, error))
            break
    reader.done()
    if len(results) < count or (count < len(procedures) and results[-1][1] is None):
        raise ProtocolError(f"{count} results for a chain of {len(procedures)} calls")
    return results


def _count(reader: Reader) -> int:
    count = reader.word()
    if not 0 < count <= CALLS_MAX:
        raise ProtocolError(f"a chain of {count} calls; 1 to {CALLS_MAX} are allowed")
    return count
