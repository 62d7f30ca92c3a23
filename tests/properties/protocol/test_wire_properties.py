"""Every message round-trips, however the stream is split. A corrupt one raises a protocol error."""

import inspect
import os
from contextlib import suppress
from itertools import pairwise
from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from tests.support.protocol.golden import RECORDS, record
from tests.support.protocol.messages import argument, plain, reply_strategy, xdata
from volgraph.graph import Call, Fd, Gfid, Iatt, ProtocolError, Stat, Translator
from volgraph.translators.protocol.wire import codecs, handshake, rpc
from volgraph.translators.protocol.wire.fields import flags_from_wire, flags_to_wire
from volgraph.translators.protocol.wire.procedures import BY_FOP, PROCEDURES, ROWS, Procedure
from volgraph.translators.protocol.wire.xdr import FRAGMENTS_MAX, LAST, WORD, Reader, Records, opaque

FOPS = [row.fop for row in ROWS if row.fop and not row.fop.startswith("release")]
REPLY_CLASSES = {row.fop: row.reply_class for row in ROWS}
OPENING = ("open", "create", "opendir")
more_examples = settings(max_examples=settings().max_examples * 5)
"""More examples, to cover all fifty fops."""


def parameters(fop: str) -> list[str]:
    names = list(inspect.signature(getattr(Translator, fop)).parameters)[2:]
    return names[:-1] if fop in OPENING else names


def encoded_request(data: st.DataObject, procedure: Procedure) -> tuple[list[Any], Any, bytes]:
    args = [data.draw(argument(procedure.fop, name), label=name) for name in parameters(procedure.fop)]
    sent = data.draw(xdata, label="xdata")
    body = procedure.encode_request(args, lambda fd: -2, sent)
    if procedure.data_at is not None:
        body += args[procedure.data_at]
    return args, sent, body


def encoded_reply(data: st.DataObject, procedure: Procedure) -> tuple[Any, bytes]:
    sent = data.draw(reply_strategy(procedure.fop, REPLY_CLASSES[procedure.fop]))
    body = procedure.encode_reply(sent, 7)
    return sent, body + sent.data if procedure.reads else body


def read_request(procedure: Procedure, body: bytes) -> tuple[list[Any], Any]:
    values = procedure.decode_request(Reader(body))
    return procedure.arguments(values, lambda gfid, number: Fd(gfid)), procedure.xdata(values)


@more_examples
@given(fop=st.sampled_from(FOPS), data=st.data())
def test_request_encoding_round_trips(fop: str, data: st.DataObject) -> None:
    args, sent, body = encoded_request(data, BY_FOP[fop])

    decoded, decoded_xdata = read_request(BY_FOP[fop], body)

    assert plain(decoded) == plain(args)
    assert plain(decoded_xdata) == plain(sent)


@more_examples
@given(fop=st.sampled_from(FOPS), data=st.data())
def test_reply_encoding_round_trips(fop: str, data: st.DataObject) -> None:
    procedure = BY_FOP[fop]
    sent, body = encoded_reply(data, procedure)

    if procedure.opens:
        decoded, number = procedure.decode_opened(Reader(body))
        assert number == 7
    else:
        decoded = procedure.decode_reply(Reader(body))

    assert plain(decoded) == plain(sent)


@pytest.mark.parametrize("fop", FOPS)
def test_failure_reply_preserves_errno(fop: str) -> None:
    body = BY_FOP[fop].encode_failure(39)

    with pytest.raises(OSError) as caught:
        BY_FOP[fop].decode_reply(Reader(body))
    assert caught.value.errno == 39


@given(flags=st.sampled_from([os.O_RDWR, os.O_WRONLY | os.O_APPEND]), sync=st.sampled_from([os.O_SYNC, os.O_DSYNC]))
def test_sync_and_dsync_share_one_wire_flag(flags: int, sync: int) -> None:
    assert flags_to_wire(flags | sync) == flags | 0o10000
    assert flags_from_wire(flags_to_wire(flags | sync)) == flags | os.O_SYNC


# --- record framing ---------------------------------------------------------------------------------------------------


def records_from_chunks(stream: bytes, cuts: list[int]) -> list[bytes]:
    records = Records()
    found: list[bytes] = []
    edges = sorted({0, len(stream), *(cut % (len(stream) + 1) for cut in cuts)})
    for first, last in pairwise(edges):
        piece = bytearray(stream[first:last])
        whole = records.feed(memoryview(piece))
        piece[:] = b"\xdd" * len(piece)  # the buffer is only valid during the call
        found += [bytes(each) for each in whole]
    assert not records.partial
    return found


@given(st.lists(st.binary(max_size=200), max_size=6), st.lists(st.integers(0, 5000), max_size=20))
def test_records_are_independent_of_stream_chunking(bodies: list[bytes], cuts: list[int]) -> None:
    stream = b"".join((LAST | len(body)).to_bytes(4, "big") + body for body in bodies)

    assert records_from_chunks(stream, cuts) == bodies


@given(st.lists(st.binary(max_size=50), min_size=1, max_size=FRAGMENTS_MAX), st.lists(st.integers(0, 5000), max_size=9))
def test_record_fragments_are_reassembled(parts: list[bytes], cuts: list[int]) -> None:
    marks = [len(part) for part in parts[:-1]] + [LAST | len(parts[-1])]
    stream = b"".join(mark.to_bytes(4, "big") + part for mark, part in zip(marks, parts, strict=True))

    assert records_from_chunks(stream + stream, cuts) == [b"".join(parts)] * 2


def test_oversized_record_is_refused_from_its_header() -> None:
    with pytest.raises(ProtocolError, match="2147483647 bytes"):
        Records().feed(b"\xff\xff\xff\xff")


def test_record_with_oversized_fragment_total_is_refused() -> None:
    records = Records(limit=100)
    records.feed((60).to_bytes(4, "big") + bytes(60))

    with pytest.raises(ProtocolError, match="120 bytes"):
        records.feed((60).to_bytes(4, "big"))


def test_record_with_too_many_fragments_is_refused() -> None:
    with pytest.raises(ProtocolError, match="fragments"):
        Records().feed(bytes(4) * (FRAGMENTS_MAX + 1))


def test_announced_record_length_allocates_no_memory() -> None:
    records = Records()
    records.feed((LAST | 16 * 1024 * 1024).to_bytes(4, "big") + b"x")

    assert records.partial
    assert records._record is not None
    assert len(records._record) == 1


# --- corrupt messages -------------------------------------------------------------------------------------------------


@st.composite
def damage(draw: st.DrawFn, body: bytes) -> bytes:
    """The body with some bytes replaced, removed or added."""
    raw = bytearray(body)
    for _ in range(draw(st.integers(1, 4))):
        at = draw(st.integers(0, len(raw)))
        how = draw(st.sampled_from(["exchange", "word", "cut", "insert"]))
        if how == "exchange" and at < len(raw):
            raw[at] = draw(st.integers(0, 255))
        elif how == "word":
            word = draw(st.sampled_from([0, 1, 2**31, 2**32 - 1, len(body), 255, 256]))
            raw[at & ~3 : (at & ~3) + 4] = word.to_bytes(4, "big")
        elif how == "cut":
            del raw[at : at + draw(st.integers(1, 40))]
        else:
            raw[at:at] = draw(st.binary(max_size=8))
    return bytes(raw)


@more_examples
@given(fop=st.sampled_from(FOPS), data=st.data())
def test_corrupt_request_raises_no_unexpected_exception(fop: str, data: st.DataObject) -> None:
    _, _, body = encoded_request(data, BY_FOP[fop])

    with suppress(ProtocolError, OSError):
        read_request(BY_FOP[fop], data.draw(damage(body)))


@pytest.mark.nightly
@more_examples
@given(fop=st.sampled_from(FOPS), data=st.data())
def test_corrupt_reply_raises_no_unexpected_exception(fop: str, data: st.DataObject) -> None:
    procedure = BY_FOP[fop]
    _, body = encoded_reply(data, procedure)

    with suppress(ProtocolError, OSError):
        plain(procedure.decode_reply(Reader(data.draw(damage(body)))))


@pytest.mark.nightly
@more_examples
@given(name=st.sampled_from(sorted(RECORDS)), data=st.data())
def test_corrupt_glusterfs_record_raises_no_unexpected_exception(name: str, data: st.DataObject) -> None:
    with suppress(ProtocolError, OSError):
        for whole in Records().feed(data.draw(damage(record(name)))):
            reader = Reader(whole)
            if name.endswith("call"):
                read_any_call(reader)
            else:
                read_any_reply(name, reader)


def read_any_call(reader: Reader) -> None:
    header = rpc.parse_call(reader)
    rpc.read_credential(header, "client")
    if header.program == rpc.HANDSHAKE_PROGRAM:
        handshake.read_setvolume_request(reader)
    elif header.procedure in PROCEDURES:
        procedure = PROCEDURES[header.procedure]
        procedure.arguments(procedure.decode_request(reader), lambda gfid, number: Fd(gfid))


def read_any_reply(name: str, reader: Reader) -> None:
    rpc.parse_reply(reader)
    fop = name.split()[0]
    if fop == "dump":
        handshake.read_dump_reply(reader)
    elif fop == "setvolume":
        handshake.read_setvolume_reply(reader)
    else:
        BY_FOP[{"read": "readv"}.get(fop, fop)].decode_reply(reader)


# --- dicts, credentials and opaque data -------------------------------------------------------------------------------


@given(xdata)
def test_encoded_dict_declares_its_size_and_round_trips(values: dict[str, Any] | None) -> None:
    raw = codecs.encode(values)

    assert int.from_bytes(raw[:4], "big") == len(raw) - 12
    reader = Reader(raw + b"payload")
    assert plain(codecs.decode(reader)) == plain(values)
    assert bytes(reader.rest()) == b"payload"


def test_decoded_dicts_share_no_mutable_state() -> None:
    """Decoding is cached by the encoded bytes, but one caller's changes must not reach another."""
    raw = codecs.encode({"counter": 1, "attributes": Iatt(Gfid(b"1" * 16), Stat())})
    for short in (raw, codecs.encode({"counter": 1})):
        first, second = (codecs.decode(Reader(short)) for _ in range(2))
        assert first is not None
        assert second is not None
        for value in first.values():
            if isinstance(value, Iatt):
                value.gfid = Gfid(b"2" * 16)
        first["more"] = 2
        assert plain(second) == plain(codecs.decode(Reader(short)))
        assert codecs.encode(second) == short


@given(
    st.dictionaries(st.text("abc-.", min_size=1, max_size=9), st.text("abc ", max_size=9) | st.integers(), max_size=5)
)
def test_legacy_dict_values_round_trip_as_text(values: dict[str, str | int]) -> None:
    read = codecs.decode_old(codecs.encode_old(values))

    assert {key: codecs.old_text(read, key) for key in read} == {key: str(value) for key, value in values.items()}


@given(
    st.builds(
        Call,
        *(st.integers(0, 2**32 - 1), st.integers(0, 2**32 - 1)),
        st.lists(st.integers(0, 2**32 - 1), max_size=120).map(tuple),
        st.integers(-20, 2**31 - 1),
        st.binary(min_size=1, max_size=64),
        stamp_ns=st.integers(0, 2**62),
        stamp_flags=st.integers(0, 63),
    )
)
def test_credential_round_trips_with_groups_that_fit(call: Call) -> None:
    head = rpc.fop_call(9, 1, call, call.lk_owner, 0)
    header = rpc.parse_call(Reader(head[4:]))
    decoded = rpc.read_credential(header, "")

    assert decoded is not None
    fitting = call.groups[: 91 - len(call.lk_owner)]
    assert (decoded.uid, decoded.gid, decoded.pid, decoded.groups) == (call.uid, call.gid, call.pid, fitting)
    assert (decoded.lk_owner, decoded.stamp_ns, decoded.stamp_flags) == (call.lk_owner, call.stamp_ns, call.stamp_flags)
    assert len(header.credential) <= rpc.CREDENTIAL_BYTES_MAX


@pytest.mark.parametrize(
    ("why", "raw"),
    [
        ("padding", opaque(b"abc")[:-1] + b"x"),
        ("3 bytes expected", WORD.pack(3) + b"ab"),
        ("2147483647 bytes", WORD.pack(2**31 - 1)),
    ],
)
def test_malformed_opaque_data_is_refused(why: str, raw: bytes) -> None:
    with pytest.raises(ProtocolError, match=why):
        Reader(raw).opaque(1000)


PAIR = opaque(b"key\0") + WORD.pack(2) + bytes(8)


@pytest.mark.parametrize(
    "raw",
    [
        codecs.HEAD.pack(len(PAIR) + 1, 1, 1) + PAIR + b"x",
        codecs.HEAD.pack(len(PAIR) - 1, 1, 1) + PAIR,
        codecs.HEAD.pack(len(PAIR), 2, 1) + PAIR,
        codecs.HEAD.pack(len(PAIR), 1, 2) + PAIR,
        codecs.HEAD.pack(8, 0, 0) + bytes(8),
        codecs.HEAD.pack(0, 5, 0),
        codecs.HEAD.pack(20, 1, 1) + opaque(b"key\0") + WORD.pack(10) + bytes(8),  # no such type
        codecs.HEAD.pack(20, 1, 1) + opaque(b"keys") + WORD.pack(2) + bytes(8),  # no NUL at its end
        codecs.HEAD.pack(20, 1, 1) + opaque(b"k\0y\0") + WORD.pack(2) + bytes(8),  # embedded NUL
        codecs.HEAD.pack(len(PAIR) * 8193, 8193, 8193) + PAIR * 8193,
    ],
)
def test_malformed_dict_is_refused(raw: bytes) -> None:
    with pytest.raises(ProtocolError):
        codecs.decode(Reader(raw))


@pytest.mark.parametrize(
    "raw",
    [
        b"\0\0\0\1",
        b"\0\1\0\0",
        bytes(5),
        WORD.pack(1) + codecs.PAIR.pack(-1, 4) + bytes(9),
        WORD.pack(1) + codecs.PAIR.pack(1, -4) + bytes(9),
        WORD.pack(1) + codecs.PAIR.pack(1, 2) + b"kXvv",
    ],
)
def test_malformed_legacy_dict_is_refused(raw: bytes) -> None:
    with pytest.raises(ProtocolError):
        codecs.decode_old(raw)


def test_credential_truncates_excess_groups() -> None:
    call = Call(groups=tuple(range(200)), lk_owner=b"12345678")
    head = rpc.fop_call(1, 1, call, call.lk_owner, 0)
    decoded = rpc.read_credential(rpc.parse_call(Reader(head[4:])), "")

    assert decoded is not None
    assert decoded.groups == tuple(range(83))


def test_procedure_table_covers_every_fop_except_getspec() -> None:
    from volgraph.graph import FOPS as ALL

    assert set(BY_FOP) - {"release", "releasedir"} == set(ALL) - {"getspec"}


def test_absent_dict_encodes_to_shared_constant() -> None:
    assert codecs.encode(None) is codecs.NULL_DICT
    assert codecs.decode(Reader(codecs.NULL_DICT)) is None
    assert Gfid(bytes(16)) == bytes(16)
