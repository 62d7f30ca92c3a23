"""A translator with options and a background task."""

import logging

import attrs

from volgraph import Translator, option
from volgraph.graph.options import duration, path

log = logging.getLogger(__name__)


@attrs.define(eq=False)
class Meter(Translator):
    """Count the bytes read and written, and append the totals to a file."""

    type_name = "features/meter"

    output: str = option(path, help="the file that receives the totals")
    interval: float = option(duration(low=0.1), default=60.0, help="seconds between reports")

    bytes_read: int = attrs.field(init=False, default=0)
    bytes_written: int = attrs.field(init=False, default=0)

    async def readv(self, call, fd, size, offset, flags=0):
        reply = await self.child.readv(call, fd, size, offset, flags)
        self.bytes_read += len(reply.data)
        return reply

    async def writev(self, call, fd, data, offset, flags=0):
        reply = await self.child.writev(call, fd, data, offset, flags)
        self.bytes_written += reply.count
        return reply

    async def start(self):
        self.tasks.start_daemon(self._report_periodically())

    async def stop(self):
        await self._report()

    async def _report_periodically(self):
        while True:
            await self.seams.clock.sleep(self.interval)
            await self._report()

    async def _report(self):
        line = f"read {self.bytes_read}, written {self.bytes_written}\n"
        try:
            await self.seams.blocking.run(append, self.output, line)
        except OSError as error:  # an exception in a daemon would close the volume
            log.warning("%s: cannot report: %s", self.name, error)


def append(filename, text):
    with open(filename, "a") as file:
        file.write(text)
