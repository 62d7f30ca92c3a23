"""Make this process run short of file descriptors."""

import errno
import os
import resource
from contextlib import contextmanager


@contextmanager
def soft_limit(limit):
    before = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (limit, before[1]))
    try:
        yield
    finally:
        resource.setrlimit(resource.RLIMIT_NOFILE, before)


def low_limit():
    """Lower the limit so that it is soon reached, and no descriptor that is open now is in the reserve."""
    return soft_limit(max(map(int, os.listdir("/proc/self/fd"))) * 8 // 7 + 100)


async def until_refused(open_one):
    """Await `open_one(number)` until it fails with EMFILE, and return the results."""
    opened = []
    try:
        while True:
            opened.append(await open_one(len(opened)))
    except OSError as error:
        if error.errno != errno.EMFILE:
            raise
    return opened
