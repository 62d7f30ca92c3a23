"""Planted bugs in the transport of strict trees: one or two for each of its four rules."""

from unittest import mock

import anyio

from tests.proofs.mutants.detectors import Mutant
from tests.proofs.mutants.fencing import by_assertion
from tests.proofs.mutants.strict import returning, wrapping
from tests.support.protocol import relays
from volgraph.translators.protocol.payloads import Inbox, Request, _Reference
from volgraph.translators.protocol.server.relay import Link
from volgraph.translators.protocol.wire import rpc
from volgraph.translators.protocol.wire.xdr import WORD


def enqueue_only_references(real, inbox, entry, size):
    if isinstance(entry, _Reference | Request):
        real(inbox, entry, size)
    else:
        inbox.owner.deliver([entry])


def reply_for_silent_leaves():
    """A relay answers a fop for a silent leaf with the reply that a sibling has given to its own."""
    real_forward, real_take, procedures, replies = Link.forward, Link.take, {}, {}

    async def reply_later(link, xid, procedure):
        await anyio.sleep(0.05)
        if (reply := replies.get((link.client.graph, procedure))) is not None:
            real_take(link, WORD.pack(xid) + reply[WORD.size :])

    def forward(link, record):
        xid, *_, procedure = rpc.CALL_HEAD.unpack_from(record.head if isinstance(record, Request) else record)
        procedures[link, xid] = procedure
        if link._connection._swallowing and any(not each._attached.connection._swallowing for each in leaves(link)):
            link.client.tasks.start(reply_later(link, xid, procedure))
        return real_forward(link, record)

    def leaves(link):
        return [each for each in link.client.graph.top.children if each._attached is not None]

    def take(link, record):
        replies[link.client.graph, procedures.get((link, WORD.unpack_from(record)[0]))] = bytes(record)
        real_take(link, record)

    return mock.patch.multiple(Link, forward=forward, take=take)


RELAYS = (
    Mutant(
        "S110",
        "a session outlasts its link to the leaf",
        returning(Link, "connection_ended"),
        by_assertion("sound-locks", relays.session_ends_with_its_link),
    ),
    Mutant(
        "S111",
        "a request that waits for its data outlasts its session",
        returning(Inbox, "close"),
        by_assertion("acked-writes-kept", relays.waiting_request_ends_with_its_session),
    ),
    Mutant(
        "S112",
        "a request overtakes one that waits for its data",
        wrapping(Inbox, "_enqueue", enqueue_only_references),
        by_assertion("acked-writes-kept", relays.data_is_supplied_in_place),
    ),
    Mutant(
        "S113",
        "a server does not ask for data whose carrier is stuck",
        returning(Inbox, "_ask_for"),
        by_assertion("bounded-time", relays.data_is_supplied_in_place),
    ),
    Mutant(
        "S114",
        "a relay replies for a silent leaf with the reply of a sibling",
        reply_for_silent_leaves,
        by_assertion("quorum-in-every-phase", relays.each_leaf_replies_for_itself),
    ),
)
