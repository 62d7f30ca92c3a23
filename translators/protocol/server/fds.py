"""The server's fd table for one client. Each fd gets the lowest free number."""

import errno
from collections.abc import Callable
from heapq import heappop, heappush

from attrs import define

from volgraph.graph import Fd, Gfid, fail

from ..wire.procedures import ANONYMOUS

FDS_MAX = 65536


@define(eq=False)
class ServedFd:
    """An open fd. `uses` counts the fops in flight on it; a released fd is closed after the last one completes."""

    number: int
    fd: Fd
    uses: int = 0
    released: bool = False


class ServedFds:
    """One client's open fds. `close` is called once for each released fd, after its last use."""

    def __init__(self, close: Callable[[Fd], None]) -> None:
        self._close = close
        self._by_number: dict[int, ServedFd] = {}
        self._by_fd: dict[Fd, ServedFd] = {}
        self._free: list[int] = []

    def __len__(self) -> int:
        return len(self._by_number)

    def resolve(self, gfid: Gfid, number: int) -> Fd:
        """Return the fd with this number, or a new fd on the gfid for `ANONYMOUS`. Raise EBADF if there is none."""
        if number == ANONYMOUS:
            return Fd(gfid)
        served = self._by_number.get(number)
        if served is None:
            raise fail(errno.EBADF, f"fd {number}")
        return served.fd

    def check_capacity(self) -> None:
        """Raise EMFILE if the table is full. Call this before opening an fd."""
        if len(self._by_fd) >= FDS_MAX:
            raise fail(errno.EMFILE)

    def add(self, fd: Fd) -> int:
        number = heappop(self._free) if self._free else len(self._by_number)
        self._by_number[number] = self._by_fd[fd] = ServedFd(number, fd)
        return number

    def begin_use(self, fd: Fd) -> bool:
        """Keep an fd open until `end_use`.

        Return False for an fd without a number, which is either anonymous or still being opened. Do not call `end_use`
        for it: an fd that is being opened has a number by then, so `uses` would be off by one and the fd would never be
        closed.
        """
        served = self._by_fd.get(fd)
        if served is None:
            return False
        served.uses += 1
        return True

    def end_use(self, fd: Fd) -> None:
        served = self._by_fd[fd]
        served.uses -= 1
        if served.released and not served.uses:
            del self._by_fd[fd]
            self._close(fd)

    def release(self, number: int) -> None:
        """Release an fd number, and close the fd once it is unused. Raise EBADF for an unknown number."""
        served = self._by_number.pop(number, None)
        if served is None:
            raise fail(errno.EBADF, f"fd {number}")
        heappush(self._free, number)
        served.released = True
        if not served.uses:
            del self._by_fd[served.fd]
            self._close(served.fd)

    def release_all(self) -> None:
        for number in list(self._by_number):
            self.release(number)
