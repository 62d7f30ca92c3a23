"""Messages of a real GlusterFS: each is read and compared by field, then written again and compared by byte."""

import errno
import os
import stat
from struct import pack
from typing import Any

import pytest

from tests.support.protocol.golden import RECORDS, record
from volgraph.graph import ROOT_GFID, Call, Data, Entries, Fd, Gfid, Iatt, Loc, LookedUp, Made, host
from volgraph.graph.types import Stat
from volgraph.translators.protocol.wire import codecs, handshake, rpc
from volgraph.translators.protocol.wire.procedures import BY_FOP, PROCEDURES
from volgraph.translators.protocol.wire.xdr import Reader, Records, opaque

D = Gfid.from_text("5a81d52e-c1b1-4878-aae3-6cd10ff0ba81")
F = Gfid.from_text("a560a070-b7b0-4904-88bb-8dd377180162")
LARGEFILE = 0o100000 if host.IS_LINUX else 0
"""Other systems drop this flag of the recorded calls."""


def opened(name: str) -> Reader:
    """Return a reader that is positioned after the record mark."""
    (whole,) = Records().feed(record(name))
    return Reader(whole)


def request(name: str, fop: str) -> tuple[rpc.CallHeader, Call, list[Any], bytes]:
    """(header, caller, values of the request, the same request as our client writes it)"""
    reader = opened(name)
    header = rpc.parse_call(reader)
    assert (header.program, header.version) == (rpc.FOPS_PROGRAM, rpc.FOPS_VERSION)
    procedure = PROCEDURES[header.procedure]
    assert procedure.fop == fop
    call = rpc.read_credential(header, "client")
    assert call is not None
    values = procedure.decode_request(reader)
    numbers: dict[Fd, int] = {}

    def resolve(gfid: Gfid, number: int) -> Fd:
        numbers[fd := Fd(gfid)] = number
        return fd

    args = procedure.arguments(values, resolve)
    body = procedure.encode_request(args, numbers.__getitem__, procedure.xdata(values))
    payload = bytes(args[procedure.data_at]) if procedure.data_at is not None else b""
    head = rpc.fop_call(header.xid, procedure.number, call, call.lk_owner, len(body) + len(payload))
    return header, call, args, head + body + payload


def reply(name: str, fop: str) -> tuple[Any, int, bytes]:
    """(reply, number of the fd that the fop opened, the same reply as our server writes it)"""
    reader = opened(name)
    xid, _, accepted = rpc.parse_reply(reader)
    assert accepted == rpc.Accept.SUCCESS
    procedure = BY_FOP[fop]
    decoded, number = procedure.decode_opened(reader) if procedure.opens else (procedure.decode_reply(reader), 0)
    body = procedure.encode_reply(decoded, number)
    payload = bytes(decoded.data) if procedure.reads else b""
    return decoded, number, rpc.reply(xid, len(body) + len(payload)) + body + payload


@pytest.mark.parametrize("name", RECORDS)
def test_every_golden_record_is_one_complete_fragment(name: str) -> None:
    (whole,) = Records().feed(record(name))

    assert bytes(whole) == record(name)[4:]


def test_dump_call_matches_recorded_bytes() -> None:
    reader = opened("dump call")
    header = rpc.parse_call(reader)

    assert (header.program, header.version, header.procedure) == (rpc.DUMP_PROGRAM, 1, handshake.DUMP)
    assert header.flavour == rpc.AUTH_V2
    encoded = rpc.plain_call(
        header.xid, rpc.DUMP_PROGRAM, 1, handshake.DUMP, handshake.dump_request(), flavour=rpc.AUTH_V2
    )
    assert encoded == record("dump call")


def test_dump_reply_matches_recorded_bytes() -> None:
    reader = opened("dump reply")
    xid, _, accepted = rpc.parse_reply(reader)
    programs = handshake.read_dump_reply(reader)

    assert accepted == rpc.Accept.SUCCESS
    assert [(program.number, program.version) for program in programs] == [
        (rpc.FOPS_PROGRAM, 400),
        (rpc.FOPS_PROGRAM, 330),
        (rpc.DUMP_PROGRAM, 1),
        (rpc.HANDSHAKE_PROGRAM, 2),
    ]
    body = handshake.dump_reply(programs)
    assert rpc.reply(xid, len(body)) + body == record("dump reply")


def test_setvolume_call_matches_recorded_bytes() -> None:
    reader = opened("setvolume call")
    header = rpc.parse_call(reader)
    options = handshake.read_setvolume_request(reader)

    assert (header.program, header.procedure) == (rpc.HANDSHAKE_PROGRAM, handshake.SETVOLUME)
    assert header.flavour == rpc.AUTH_V3
    assert codecs.old_text(options, "remote-subvolume") == "brick1"
    assert codecs.old_text(options, "fops-version") == str(rpc.FOPS_PROGRAM)
    assert codecs.old_text(options, "client-version") == "10.3"
    assert codecs.old_text(options, "username") is None
    texts = {key: codecs.old_text(options, key) or "" for key in options}
    body = handshake.setvolume_request(texts)
    encoded = rpc.plain_call(header.xid, rpc.HANDSHAKE_PROGRAM, rpc.HANDSHAKE_VERSION, handshake.SETVOLUME, body)
    assert encoded == record("setvolume call")


def test_setvolume_reply_matches_recorded_bytes() -> None:
    reader = opened("setvolume reply")
    xid, _, _ = rpc.parse_reply(reader)
    op_ret, op_errno, options = handshake.read_setvolume_reply(reader)

    assert op_ret == 0
    assert codecs.old_text(options, "ERROR") == "Success"
    assert codecs.old_text(options, "child_up") == "1"
    body = handshake.setvolume_reply(op_ret, op_errno, {key: codecs.old_text(options, key) or "" for key in options})
    assert rpc.reply(xid, len(body)) + body == record("setvolume reply")


def test_root_lookup_call_matches_recorded_bytes() -> None:
    header, call, (loc,), encoded = request("lookup call", "lookup")

    assert (header.xid, call.uid, call.gid, call.pid) == (4, 0, 0, 0x1FC3)
    assert call.lk_owner == bytes.fromhex("c31f0000") == rpc.lock_owner(Call(pid=0x1FC3))
    assert loc == Loc(ROOT_GFID)
    assert encoded == record("lookup call")


def test_gfid_req_is_decoded_as_gfid() -> None:
    reader = opened("lookup call")
    rpc.parse_call(reader)
    values = BY_FOP["lookup"].decode_request(reader)

    assert BY_FOP["lookup"].xdata(values) == {"gfid-req": ROOT_GFID}
    assert isinstance(values[-1]["gfid-req"], Gfid)


def test_lookup_reply_matches_recorded_bytes() -> None:
    decoded, _, encoded = reply("lookup reply", "lookup")

    assert isinstance(decoded, LookedUp)
    assert decoded.iatt.gfid == ROOT_GFID
    assert decoded.iatt.mode == stat.S_IFDIR | 0o755
    assert (decoded.iatt.nlink, decoded.iatt.size, decoded.iatt.blksize, decoded.iatt.blocks) == (3, 4096, 4096, 8)
    assert decoded.iatt.mtime_ns == 0x6B02D632 * 10**9 + 0x0118C967
    assert decoded.postparent is None
    assert decoded.xdata == {}
    assert encoded == record("lookup reply")


def test_create_call_and_reply_match_recorded_bytes() -> None:
    header, _, (loc, flags, mode, umask), encoded = request("create call", "create")

    assert header.procedure == 23
    assert loc == Loc(parent=D, name=b"f")
    assert (flags, mode, umask) == (os.O_WRONLY | os.O_CREAT | os.O_TRUNC, 0o100644, 0)
    assert encoded == record("create call")

    decoded, number, encoded = reply("create reply", "create")
    assert isinstance(decoded, Made)
    assert number == 0
    assert (decoded.iatt.gfid, decoded.iatt.size, decoded.iatt.nlink) == (F, 0, 1)
    assert decoded.preparent is not None
    assert decoded.postparent is not None
    assert decoded.preparent.gfid == decoded.postparent.gfid == D
    assert decoded.preparent.mtime_ns < decoded.postparent.mtime_ns
    assert decoded.xdata == {"gfid-req": F}
    assert encoded == record("create reply")


def test_write_call_matches_recorded_bytes() -> None:
    _, _, (fd, data, offset, flags), encoded = request("write call", "writev")

    assert (fd.gfid, bytes(data), offset, flags) == (F, b"hello gluster", 0, os.O_WRONLY | LARGEFILE)
    assert encoded == record("write call").replace(pack(">II", 13, 0o100001), pack(">II", 13, flags))


def test_read_call_and_reply_match_recorded_bytes() -> None:
    _, _, (fd, size, offset, flags), encoded = request("read call", "readv")

    assert (fd.gfid, size, offset, flags) == (F, 4096, 0, LARGEFILE)
    assert encoded == record("read call").replace(pack(">II", size, 0o100000), pack(">II", size, flags))

    decoded, _, encoded = reply("read reply", "readv")
    assert isinstance(decoded, Data)
    assert bytes(decoded.data) == b"hello gluster"
    assert decoded.end
    assert decoded.iatt is not None
    assert decoded.iatt.size == 13
    assert encoded == record("read reply")


def test_readdirp_call_and_reply_match_recorded_bytes() -> None:
    _, _, (fd, size, offset), encoded = request("readdirp call", "readdirp")

    assert (fd.gfid, size, offset) == (D, 131072, 0)
    assert encoded == record("readdirp call")

    decoded, _, encoded = reply("readdirp reply", "readdirp")
    assert isinstance(decoded, Entries)
    assert [entry.name for entry in decoded.entries] == [b".", b"f", b".."]
    assert decoded.end
    f = decoded.entries[1]
    assert f.iatt is not None
    assert (f.gfid, f.iatt.size, f.kind, f.offset) == (F, 13, 8, 0x583A64D73040BA1E)
    assert encoded == record("readdirp reply")


def test_final_readdirp_reply_matches_recorded_bytes() -> None:
    decoded, _, encoded = reply("readdirp reply at the end", "readdirp")

    assert decoded == Entries([], end=True)
    assert encoded == record("readdirp reply at the end")


def test_lookup_failure_matches_recorded_bytes() -> None:
    reader = opened("lookup failure")
    xid, _, _ = rpc.parse_reply(reader)

    with pytest.raises(FileNotFoundError):
        BY_FOP["lookup"].decode_reply(reader)
    body = BY_FOP["lookup"].encode_failure(errno.ENOENT)
    assert rpc.reply(xid, len(body)) + body == record("lookup failure")


def test_failed_replies_have_the_length_that_clients_rely_on() -> None:
    assert len(BY_FOP["stat"].encode_failure(errno.ESTALE)) == 168
    assert len(BY_FOP["readv"].encode_failure(errno.EBADF)) == 172


@pytest.mark.parametrize(("device", "halves"), [(0, 0), (0x103, 0x1_0000_0003), (0x1111_2C70, 0x12C_0001_1170)])
def test_device_number_is_encoded_as_major_and_minor(device: int, halves: int) -> None:
    """As a GlusterFS brick sends it."""
    sent = Iatt(F, Stat(st_mode=stat.S_IFBLK | 0o600, st_rdev=device))

    assert codecs.FORM.unpack(codecs.pack(sent))[4] == halves
    assert codecs.unpack(codecs.pack(sent)).rdev == device


def test_absent_iatt_is_encoded_as_zeros() -> None:
    assert BY_FOP["unlink"].encode_failure(errno.EIO)[-296:] == bytes(296)


def test_opaque_bytes_are_padded_to_four() -> None:
    assert opaque(b"abcde") == b"\0\0\0\5abcde\0\0\0"
    assert Reader(opaque(b"abcde")).opaque(5) == b"abcde"
