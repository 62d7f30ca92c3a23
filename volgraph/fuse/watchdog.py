"""A child process that disconnects a mount whose event loop has died.

The kernel ends a FUSE connection when `/dev/fuse` is closed, which takes the exit of every thread of the mount process.
But a thread may be waiting uninterruptibly for a reply from the event loop: it sends an invalidation, or it uses or
closes a file of its own mount. A killed process would then never exit, and its sockets would keep all its locks.

The child runs this file as a script, so the file imports only the standard library.
"""

import errno
import os
import select
import signal
import struct
import sys
from contextlib import suppress

POLL_SECONDS = 0.5
NOTIFY_RESEND = 7
"""Makes the kernel queue the unanswered requests again (Linux 6.9)."""
HEADER = struct.Struct("=IiQ")
"""The start of every message: its length, the opcode or negated errno, and the request ID."""
REQUEST_BYTES_MAX = 2 << 20
PARENT = 0
"""Standard input: a pipe that ends when the mount process has closed its files."""


def is_alive(statm: int) -> bool:
    """Return whether a thread is alive. An exiting thread gives up its memory before it closes any file."""
    try:
        return not os.pread(statm, 2, 0).startswith(b"0 ")
    except ProcessLookupError:
        return False


def fail_requests(device: int) -> None:
    """Reply ENOTCONN to all requests until the mount process has exited. Unlike an abort, this needs no fusectl."""
    os.write(device, HEADER.pack(HEADER.size, NOTIFY_RESEND, 0))
    while PARENT not in select.select([PARENT, device], [], [])[0]:
        with suppress(BlockingIOError, FileNotFoundError):  # the request was withdrawn, or takes no reply
            _, _, unique = HEADER.unpack_from(os.read(device, REQUEST_BYTES_MAX))
            os.write(device, HEADER.pack(HEADER.size, -errno.ENOTCONN, unique))


def main(statm: int, control: int, can_abort: int) -> None:
    """Watch the thread whose `statm` is open. `control` is the connection's `abort` file, or else `/dev/fuse`."""
    for number in (signal.SIGHUP, signal.SIGINT, signal.SIGTERM):  # a service manager signals all its processes
        signal.signal(number, signal.SIG_IGN)
    while is_alive(statm):
        if select.select([PARENT], [], [], POLL_SECONDS)[0]:
            return
    if can_abort:
        os.write(control, b"1")
    else:
        fail_requests(control)


if __name__ == "__main__":
    main(*map(int, sys.argv[1:]))
