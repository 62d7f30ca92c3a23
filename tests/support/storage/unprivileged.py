"""Run code as an unprivileged user. Under root, it runs in a child process as `nobody`."""

import os
import traceback
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from tempfile import TemporaryDirectory

import anyio

from tests.support.storage.bricks import AS_ROOT
from volgraph.graph import host
from volgraph.imports import resolve_lazy_imports

USER = host.account("nobody" if AS_ROOT else host.geteuid())

IN_MEMORY = Path("/dev/shm") if os.access("/dev/shm", os.W_OK) else None
"""A directory in which fsync costs nothing, or None."""

REPORT_BYTES_MAX = 16_000


@contextmanager
def user_directory(above: Path | None = None) -> Iterator[Path]:
    """Yield a new directory that the unprivileged user owns and can reach.

    `tmp_path` would not do, because each new pytest run makes its parent private again.
    """
    with TemporaryDirectory(prefix="volgraph-", dir=above, ignore_cleanup_errors=True) as name:
        directory = Path(name).resolve()
        for parent in directory.parents:
            if AS_ROOT and parent != parent.parent and not parent.stat().st_mode & 0o001:
                parent.chmod(parent.stat().st_mode | 0o011)
        os.chown(directory, USER.pw_uid, USER.pw_gid)
        yield directory


def as_user(backend: str, scenario: Callable[[Path], Awaitable[None]], directory: Path) -> None:
    """Run a scenario as the unprivileged user. An error in it fails the test."""
    anyio.run(anyio.sleep, 0, backend=backend)  # loads modules that the child may not be able to read
    run_unprivileged(lambda: str(anyio.run(scenario, directory, backend=backend)))


def _report_as_user(work: Callable[[], str]) -> str:
    try:
        os.setgroups([])
        os.setgid(USER.pw_gid)
        os.setuid(USER.pw_uid)
        return "+" + work()
    except BaseException:
        return "-" + traceback.format_exc()


def run_unprivileged(work: Callable[[], str]) -> str:
    """Return `work()`, run as the unprivileged user. An error in it fails the test.

    `work` must not import new modules, which that user may be unable to read.
    """
    if not AS_ROOT:
        return work()
    resolve_lazy_imports()
    reading, writing = os.pipe()
    child = os.fork()
    if child == 0:
        try:  # whatever fails, the child must not return to pytest
            os.close(reading)
            report = _report_as_user(work)
            os.write(writing, report[:1].encode() + report[1:][-REPORT_BYTES_MAX:].encode(errors="replace"))
        finally:
            os._exit(0)
    os.close(writing)
    with os.fdopen(reading, errors="replace") as pipe:
        report = pipe.read()
    os.waitpid(child, 0)
    assert report[:1] == "+", report[1:] or "the child exited without a result"
    return report[1:]
