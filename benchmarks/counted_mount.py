"""`volgraph mount`, counting the messages to its servers: `python -m benchmarks.counted_mount mount ARGUMENTS`.

SIGUSR1 prints the counts since the previous signal, by procedure, as a line of JSON. SIGUSR2 first expires the cached
entries and attributes. The healer's polling is not counted.
"""

import asyncio
import json
import os
import signal
import sys
import time
from collections import Counter
from contextlib import suppress
from typing import Any
from unittest.mock import patch

from volgraph.cli.main import main
from volgraph.fuse import abi
from volgraph.fuse.channel import Device
from volgraph.fuse.session import Session
from volgraph.graph import Call
from volgraph.translators.protocol.client.connection import Calls
from volgraph.translators.protocol.wire.extensions import CHAIN, RELEASES, RESOLVE
from volgraph.translators.protocol.wire.procedures import BY_FOP

NAMES = {CHAIN: "chain", RESOLVE: "resolve", RELEASES: "releases"}
NAMES |= {each.number: fop for fop, each in BY_FOP.items()}
POLLING = ("getxattr", "opendir", "readdir")


def procedure_name(number: int) -> str:
    return NAMES.get(number, f"procedure {number}")


class Meter:
    def __init__(self) -> None:
        self._counts: Counter[str] = Counter()
        self._skipped = 0.0

    def now(self) -> float:
        """The mount's clock, which `expire` advances. Translators keep the real one."""
        return time.monotonic() + self._skipped

    def count(self, procedure: int, call: Call) -> None:
        name = procedure_name(procedure)
        if not (call.internal and name in POLLING):
            self._counts[name] += 1
        elif name == "opendir":
            self._counts["releasedir"] -= 1  # a release does not show who opened the directory

    def report(self) -> None:
        print(json.dumps(self._counts), flush=True)
        self._counts.clear()

    def expire(self, device: Device) -> None:
        """The mount must be idle, or an invalidation could wait for the event loop that sends it."""
        self._skipped += 2 * device.session.cache
        nodes = device.session.nodes
        attributes = [abi.outdated(number, -1) for number in nodes.numbers]
        for message in attributes + [abi.invalidate_entry(*place) for place in nodes.names]:
            with suppress(FileNotFoundError):
                os.write(device.file, message)
        self.report()


def counted_main() -> int:
    meter, send, start = Meter(), Calls._send_request, Device.start

    def count_and_send(calls: Calls, pending: Any, procedure: int, call: Call, *rest: Any, **options: Any) -> None:
        meter.count(procedure, call)
        send(calls, pending, procedure, call, *rest, **options)

    def start_with_signals(device: Device) -> None:
        asyncio.get_running_loop().add_signal_handler(signal.SIGUSR1, meter.report)
        asyncio.get_running_loop().add_signal_handler(signal.SIGUSR2, meter.expire, device)
        start(device)

    with (
        patch.object(Calls, "_send_request", count_and_send),
        patch.object(Device, "start", start_with_signals),
        patch.object(Session, "now", property(lambda _: meter.now, lambda _, ignored: None)),
    ):
        return main()


if __name__ == "__main__":
    sys.exit(counted_main())
