"""Record the leases that servers end, so that a test cannot pass by waiting for one.

The record is a file, which servers in forked processes and in those of `start_python` append to as well. An expiry is
expected, and not recorded, on a simulated network that has frozen a host or silenced a link.
"""

import os
from functools import wraps
from weakref import WeakSet

from volgraph.graph.runtime.seams import Clock, _runs_in_real_time
from volgraph.testing.runtime.network import SimHost, SimNetwork
from volgraph.translators.protocol.server.session import Session

RECORD_VARIABLE = "TESTS_EXPIRED_LEASES"
"""The environment variable with the path of the record."""
STALL_SECONDS = 2.0
"""A busy machine can silence a client for less than this. In real time, a shorter lease is therefore not recorded."""


def record_expiries():
    """Make the servers of this process append a line for each lease that they end."""
    expire, silenced = Session.expire, WeakSet()

    def silencing(fault):
        @wraps(fault)
        def injected(network, *args, **kwargs):
            silenced.add(network)
            fault(network, *args, **kwargs)

        return injected

    def was_silenced(host):
        return isinstance(host, SimHost) and (host._network in silenced or bool(host._network._frozen_until))

    def recorded(session, silent_seconds):
        is_real_time = type(session._server.seams.clock) is Clock and _runs_in_real_time()
        may_be_load = is_real_time and silent_seconds < STALL_SECONDS
        is_expected = may_be_load or was_silenced(session._server.seams.network)
        if not is_expected and (path := os.environ.get(RECORD_VARIABLE)):
            with open(path, "a") as record:
                print(f"{session.client} after {silent_seconds:g} s, in pid {os.getpid()}", file=record)
        expire(session, silent_seconds)

    Session.expire = recorded
    SimNetwork.partition, SimNetwork._silence = silencing(SimNetwork.partition), silencing(SimNetwork._silence)
