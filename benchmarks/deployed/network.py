"""A private network namespace whose loopback addresses have the latency of a LAN."""

import ctypes
import os
import shutil
import socket
import statistics
import subprocess
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from tempfile import TemporaryDirectory

from benchmarks.disks import require_success
from tests.support.gluster.real_gluster import Missing

CLONE_NEWNET = 0x40000000
DELAYED, CLIENT = "127.64.0.0/10", "127.64.0.1"
SERVERS = ("127.64.0.2", "127.64.0.3", "127.64.0.4")
"""glusterd picks its own address, which is in `DELAYED` too."""

DEVICES = ("link set lo up", "tuntap add lan mode tun", "link set lan mtu 65000 txqueuelen 10000 up")
ROUTES = (  # a packet is delivered only once it has come back from the device
    f"address add {CLIENT}/32 dev lan scope global",
    f"route add {DELAYED} dev lan src {CLIENT} table 100",
    "rule add priority 10 iif lo lookup 100",
    "rule add priority 20 lookup local",
    "rule delete priority 0",
)
SETTINGS = {"lan/route_localnet": 1, "lan/accept_local": 1, "lan/rp_filter": 0, "all/rp_filter": 0}


@contextmanager
def delayed_network(round_trip_seconds: float) -> Iterator[None]:
    """Move this thread, and so its new child processes, to the namespace. Raise `Missing` if that is impossible."""
    for program in ("ip", "cc"):
        if shutil.which(program) is None:
            raise Missing(program)
    libc = ctypes.CDLL(None, use_errno=True)
    with ExitStack() as stack:
        original = stack.enter_context(open("/proc/thread-self/ns/net"))
        if libc.unshare(CLONE_NEWNET):
            raise Missing("a network namespace", f"needs root: {os.strerror(ctypes.get_errno())}")
        stack.callback(libc.setns, original.fileno(), CLONE_NEWNET)
        for command in (*DEVICES, *ROUTES):
            require_success("ip", *command.split())
        for name, value in SETTINGS.items():
            Path("/proc/sys/net/ipv4/conf", name).write_text(str(value))
        executable = Path(stack.enter_context(TemporaryDirectory()), "delay")
        require_success("cc", "-O2", "-o", executable, Path(__file__).with_name("delay.c"))
        # In its own session, it survives Ctrl-C until the clients have shut down.
        arguments = [executable, "lan", f"{round_trip_seconds / 2 * 1e6:.0f}"]
        delay = stack.enter_context(subprocess.Popen(arguments, stdout=subprocess.PIPE, start_new_session=True))
        stack.callback(delay.terminate)
        delay.stdout.read()
        yield


def measure_round_trip() -> float:
    """Return the median seconds in which a byte travels to a server's address and back."""
    samples = []
    with (
        socket.create_server((SERVERS[0], 0)) as listener,
        socket.create_connection(listener.getsockname(), timeout=20) as client,
        listener.accept()[0] as server,
    ):
        for _ in range(100):
            began = time.perf_counter()
            for sender, receiver in ((client, server), (server, client)):
                sender.send(b"!")
                receiver.recv(1)
            samples.append(time.perf_counter() - began)
    return statistics.median(samples)
