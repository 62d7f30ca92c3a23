"""RPC call and reply headers, and the credentials that identify the caller."""

from enum import IntEnum
from functools import lru_cache
from struct import Struct
from typing import NamedTuple

from attrs import define

from volgraph.graph import Call, ProtocolError

from .xdr import WORD, Reader, mark, opaque

CALL, REPLY = 0, 1
RPC_VERSION = 2
AUTH_NULL, AUTH_V2, AUTH_V3 = 0, 390039, 390040

DUMP_PROGRAM, DUMP_VERSION = 123451501, 1
HANDSHAKE_PROGRAM, HANDSHAKE_VERSION = 14398633, 2
FOPS_PROGRAM, FOPS_VERSION = 1298437, 400
CALLBACK_PROGRAM, CALLBACK_VERSION = 52743234, 1
PORTMAP_PROGRAM, PORTMAP_VERSION = 34123456, 1
GLUSTERD_PROGRAM, GLUSTERD_VERSION = 1238463, 2
"""glusterd's program for volume queries, which any client may call."""

CREDENTIAL_BYTES_MAX = 400
GROUPS_AND_OWNER_MAX = {AUTH_V2: 95, AUTH_V3: 91}
"""Limit on the number of groups plus the lock owner's bytes. Above it, a client drops groups, never the owner."""
V3_GROUPS_AND_OWNER_MAX = GROUPS_AND_OWNER_MAX[AUTH_V3]

SECOND = 1_000_000_000
NOBODY = 65534


class Accept(IntEnum):
    """Whether a call was executed, and if not, why. A result follows only after SUCCESS.

    DENIED is not a wire value: a reply that denies a call has a different format.
    """

    DENIED = -1
    SUCCESS = 0
    PROGRAM_UNKNOWN = 1
    VERSION_UNKNOWN = 2
    PROCEDURE_UNKNOWN = 3
    GARBAGE_ARGUMENTS = 4
    SYSTEM_ERROR = 5


# --- calls -----------------------------------------------------------------------------------------------------------

CALL_WORDS = Struct(">8I")
"""xid, type, RPC version, program, version, procedure, credential flavour and credential length."""
CALL_HEAD = Struct(">6I")
"""The `CALL_WORDS` up to the procedure."""
NULL_CALL_BYTES = 40
"""The size of a call's header with an AUTH_NULL credential."""
BRIEF = 1 << 31
"""A bit in the timestamp flags: the caller needs no attributes in the reply (`Call.attributes`).

This is a volgraph extension. A client sets it only if the server has advertised support.
"""
NO_VERIFIER = bytes(8)
"""The empty verifier that follows the credential. GlusterFS does not use verifiers."""


@define
class CallHeader:
    """The header of a call. After it is parsed, the reader is positioned at the arguments."""

    xid: int
    program: int
    version: int
    procedure: int
    flavour: int
    credential: bytes


def parse_call(reader: Reader) -> CallHeader:
    xid, kind, rpc, program, version, procedure, flavour, length = reader.fixed(CALL_WORDS)
    if kind != CALL or rpc != RPC_VERSION:
        raise ProtocolError(f"message type {kind!r} of RPC version {rpc!r}, where a call was expected")
    if length > CREDENTIAL_BYTES_MAX:
        raise ProtocolError(f"a credential of {length} bytes")
    end = reader.position + length
    if reader.data[end : end + len(NO_VERIFIER)] == NO_VERIFIER and not length & 3:
        credential = bytes(reader.data[reader.position : end])
        reader.position = end + len(NO_VERIFIER)
        return CallHeader(xid, program, version, procedure, flavour, credential)
    reader.position -= WORD.size
    credential = reader.opaque(CREDENTIAL_BYTES_MAX)
    reader.word()
    reader.opaque(CREDENTIAL_BYTES_MAX)
    return CallHeader(xid, program, version, procedure, flavour, credential)


FOP_HEAD = Struct(">II16sI")
"""Record mark, xid, `TO_FOPS`, procedure."""
TO_FOPS = Struct(">4I").pack(CALL, RPC_VERSION, FOPS_PROGRAM, FOPS_VERSION)
FOP_MARK = mark(FOP_HEAD.size - WORD.size)


def fop_call(xid: int, procedure: int, call: Call, owner: bytes, length: int, brief: bool = False) -> bytes:
    """Return the record mark and header of a fop call with `length` bytes of arguments. For `brief`, see `BRIEF`."""
    flags = call.stamp_flags | BRIEF if brief else call.stamp_flags
    credential = _credential(call.pid, call.uid, call.gid, flags, call.stamp_ns, owner, *call.groups)
    return FOP_HEAD.pack(FOP_MARK + len(credential) + length, xid, TO_FOPS, procedure) + credential


@lru_cache(maxsize=256)
def _credential(pid: int, uid: int, gid: int, flags: int, stamp_ns: int, owner: bytes, *groups: int) -> bytes:
    """Encode the flavour, credential and verifier. Cached, because all messages of a transaction share them."""
    groups = groups[: max(0, V3_GROUPS_AND_OWNER_MAX - len(owner))]
    seconds, nanoseconds = divmod(stamp_ns, SECOND)
    head = V3_HEAD.pack(pid, uid, gid, flags, nanoseconds, seconds, len(groups))
    return WORD.pack(AUTH_V3) + opaque(head + _words(len(groups)).pack(*groups) + opaque(owner)) + NO_VERIFIER


PID_OWNER = Struct("<i")


def lock_owner(call: Call) -> bytes:
    """Return the caller's lock owner. If it has none, use its pid, as GlusterFS does."""
    return call.lk_owner or PID_OWNER.pack(call.pid)


V2_HEAD = Struct(">iIII")


def plain_call(xid: int, program: int, version: int, procedure: int, body: bytes, flavour: int = AUTH_V3) -> bytes:
    """Return the complete record of a call that is not a fop: handshake, ping, port map or callback (AUTH_NULL).

    The call is made on behalf of this process itself.
    """
    if flavour == AUTH_V2:
        credential = V2_HEAD.pack(0, 0, 0, 0) + WORD.pack(4) + bytes(4)
    elif flavour == AUTH_V3:
        credential = bytes(32) + WORD.pack(4) + bytes(4)
    else:
        credential = b""
    head = CALL_WORDS.pack(xid, CALL, RPC_VERSION, program, version, procedure, flavour, len(credential))
    record = head + credential + bytes(8) + body
    return WORD.pack(mark(len(record))) + record


def callback(procedure: int, body: bytes) -> bytes:
    """Return the complete record of a call from a server to its client. It gets no reply."""
    return plain_call(1, CALLBACK_PROGRAM, CALLBACK_VERSION, procedure, body, AUTH_NULL)


# --- credentials -----------------------------------------------------------------------------------------------------

V3_HEAD = Struct(">iIIIIQI")


def read_credential(header: CallHeader, client: str) -> Call | None:
    """Return the caller as a `Call` without xdata, or None for an unknown flavour. AUTH_NULL maps to `NOBODY`."""
    if header.flavour == AUTH_NULL:
        return Call(NOBODY, NOBODY, client=client)
    if header.flavour not in GROUPS_AND_OWNER_MAX:
        return None
    uid, gid, groups, pid, owner, stamp_ns, flags = _caller(header.flavour, header.credential)
    return Call(uid, gid, groups, pid, owner, client, None, stamp_ns, flags & ~BRIEF, not flags & BRIEF)


class _Credential(NamedTuple):
    """The caller, as an RPC header describes it."""

    uid: int
    gid: int
    groups: tuple[int, ...]
    pid: int
    lk_owner: bytes
    stamp_ns: int
    flags: int


@lru_cache(maxsize=1024)
def _caller(flavour: int, credential: bytes) -> _Credential:
    """Decode a credential. Cached, because a client's calls repeat them."""
    reader = Reader(credential)
    stamp_ns = flags = 0
    if flavour == AUTH_V3:
        pid, uid, gid, flags, nanoseconds, seconds, count = reader.fixed(V3_HEAD)
        stamp_ns = seconds * SECOND + nanoseconds
    else:
        pid, uid, gid, count = reader.fixed(V2_HEAD)
    if count > GROUPS_AND_OWNER_MAX[flavour]:
        raise ProtocolError(f"{count!r} groups in a credential")
    groups = reader.fixed(_words(count)) if count else ()
    owner = reader.opaque(CREDENTIAL_BYTES_MAX)
    reader.done()
    return _Credential(uid, gid, groups, pid, owner, stamp_ns, flags)


@lru_cache(maxsize=128)
def _words(count: int) -> Struct:
    return Struct(f">{count}I")


# --- replies ---------------------------------------------------------------------------------------------------------

REPLY_WORDS = Struct(">6I")
"""xid, type, reply status, verifier flavour, verifier length, accept status."""
MARKED_REPLY = Struct(">7I")
ACCEPTED = REPLY_WORDS.pack(0, REPLY, 0, 0, 0, Accept.SUCCESS)[4:]
"""The `REPLY_WORDS` after the xid for a call that was executed."""
DENIED, AUTH_ERROR, BAD_CREDENTIAL = 1, 1, 1
DENIED_REPLY = Struct(">5I")
"""xid, type, DENIED, AUTH_ERROR and the reason why the credential was rejected."""


def reply(xid: int, length: int, status: int = Accept.SUCCESS) -> bytes:
    """Return the record mark and header of a reply with `length` bytes of result."""
    return MARKED_REPLY.pack(mark(REPLY_WORDS.size + length), xid, REPLY, 0, 0, 0, status)


def denied(xid: int) -> bytes:
    """Return the complete record of a reply that rejects the credential."""
    return REPLY_WORDS.pack(mark(REPLY_WORDS.size - 4), xid, REPLY, DENIED, AUTH_ERROR, BAD_CREDENTIAL)


def parse_reply(reader: Reader) -> tuple[int, int, int]:
    """Return `(xid, CALL or REPLY, accept status)` of a record from a server, leaving the reader at the result."""
    if reader.data[4 : REPLY_WORDS.size] == ACCEPTED:
        reader.position = REPLY_WORDS.size
        return WORD.unpack_from(reader.data)[0], REPLY, 0
    if reader.end == DENIED_REPLY.size:
        xid, kind, status, _, _ = reader.fixed(DENIED_REPLY)
        if (kind, status) != (REPLY, DENIED):
            raise ProtocolError(f"a message of {DENIED_REPLY.size} bytes that denies no call")
        return xid, kind, Accept.DENIED
    xid, kind, status, _, verifier, accepted = reader.fixed(REPLY_WORDS)
    if kind == REPLY:
        if status:
            return xid, kind, Accept.DENIED
        if verifier:
            raise ProtocolError("a verifier in a reply")
    elif kind != CALL:
        raise ProtocolError(f"message type {kind}")
    return xid, kind, accepted
