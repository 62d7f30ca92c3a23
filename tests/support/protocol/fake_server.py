"""A server that sends scripted replies, valid or not."""

import errno
from collections.abc import Callable

import attrs

from volgraph.graph import Buffer
from volgraph.graph.net.base import Connection
from volgraph.translators.protocol.wire import handshake, rpc
from volgraph.translators.protocol.wire.handshake import Program
from volgraph.translators.protocol.wire.xdr import Reader, Records

ATTACHED = handshake.setvolume_reply(0, 0, {"ERROR": "Success", "child_up": 1})
type Responder = Callable[["ScriptedServer", rpc.CallHeader, Reader], bytes | None]


@attrs.define(eq=False)
class ScriptedServer:
    """Completes the handshake correctly, and replies to fops with the records that `respond` returns."""

    respond: Responder
    programs: tuple[Program, ...] = handshake.SUPPORTED_PROGRAMS
    attached: bytes = ATTACHED
    after_handshake: bytes = b""
    ports: dict[str, int] = attrs.field(factory=dict)
    connection: Connection | None = None
    _records: Records = attrs.field(factory=Records)

    def received(self, data: Buffer) -> None:
        for arrived in self._records.feed(data):
            reader = Reader(arrived)
            header = rpc.parse_call(reader)
            result = self._handshake(header, reader)
            if result is not None:
                self.send(rpc.reply(header.xid, len(result)) + result + self._trailer(header))
            elif header.program == rpc.FOPS_PROGRAM and (scripted := self.respond(self, header, reader)) is not None:
                self.send(scripted)

    def _handshake(self, header: rpc.CallHeader, reader: Reader) -> bytes | None:
        if header.program == rpc.DUMP_PROGRAM:
            return handshake.dump_reply(self.programs) if header.procedure == handshake.DUMP else handshake.PONG
        if header.program == rpc.HANDSHAKE_PROGRAM:
            return self.attached
        if header.program == rpc.PORTMAP_PROGRAM:
            port = self.ports.get(reader.opaque(100).decode())
            return port_reply(0, 0, port) if port else port_reply(-1, errno.ENOENT, 0)
        return None

    def _trailer(self, header: rpc.CallHeader) -> bytes:
        return self.after_handshake if header.program == rpc.HANDSHAKE_PROGRAM else b""

    def drained(self) -> None:
        pass

    def lost(self, error: OSError | None) -> None:
        pass

    def send(self, raw: bytes) -> None:
        assert self.connection is not None
        self.connection.send((raw,))


def reply_record(xid: int, result: bytes) -> bytes:
    return rpc.reply(xid, len(result)) + result


def port_reply(op_ret: int, op_errno: int, port: int) -> bytes:
    return handshake.PORT_REPLY.pack(op_ret, op_errno, 0, port)
