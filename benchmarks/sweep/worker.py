"""The process that measures one checkout. It reads a `Request` per line, and prints a `Sample` for each.

It runs in a directory of its own, and exits at the first failure, with the traceback on stderr.
"""

import cProfile
import gc
import io
import json
import os
import pkgutil
import pstats
import resource
import shutil
import signal
import stat
import sys
import traceback
from collections.abc import Callable, Iterable
from contextlib import ExitStack, nullcontext, suppress
from importlib import import_module
from pathlib import Path
from random import Random
from tempfile import TemporaryDirectory, mkdtemp
from typing import NamedTuple

import attrs

import volgraph
from benchmarks.sweep.inputs import Inputs
from benchmarks.sweep.processes import Processes, Usage
from benchmarks.sweep.subjects import Mirror, Plain, Session
from benchmarks.sweep.workloads import TIMES, WORKLOADS, XATTR, Run, Workload

PROFILE_LINES = 40
SOURCE_TIMES = (1_700_000_000, 1_700_000_000)
"""The same in every sample, because a mirror may have been filled from an earlier one's source."""


class Request(NamedTuple):
    workload: str
    mirror: str
    """A key of `MIRROR_OPTIONS`."""
    replicas: int
    is_served: bool
    count: int
    seed: int
    profile_order: str | None


class Sample(NamedTuple):
    usage: Usage
    floor: Usage
    profile: str


# --- checks -----------------------------------------------------------------------------------------------------------


def _comparable(result: object) -> object:
    """Reduce the result of a stat to its type, and to the size of a file."""
    if isinstance(result, list):
        return [*map(_comparable, result)]
    if hasattr(result, "st_mode"):
        return result.st_size if stat.S_ISREG(result.st_mode) else stat.S_IFMT(result.st_mode)
    return result


def _contents(path: Path) -> object:
    return path.read_bytes() if path.is_file() else "directory"


def _state(path: Path) -> object:
    """Return all that a workload can change about an entry."""
    if path.is_symlink():
        return path.readlink()
    status = path.stat()
    return _contents(path), status.st_mode, status.st_mtime == TIMES[1], XATTR in os.listxattr(path)


def check_files(expected: Path, copies: Iterable[Path], describe: Callable[[Path], object] = _state) -> None:
    """Compare directories, except for the hidden entries of bricks, trashes and off-site copies."""

    def snapshot(root: Path) -> dict[Path, object]:
        paths = (path for top in root.glob("[!.]*") for path in (top, *top.rglob("*")))
        return {path.relative_to(root): describe(path) for path in paths}

    wanted = snapshot(expected)
    for copy in copies:
        found = snapshot(copy)
        differing = sorted(path for path in wanted.keys() | found.keys() if wanted.get(path) != found.get(path))
        assert not differing, f"{len(differing)} entries differ from a plain directory, such as {copy / differing[0]}"


# --- measurements -----------------------------------------------------------------------------------------------------


def _write_source(directory: Path, given: Inputs) -> Inputs:
    for path in given.directories:
        (directory / path[1:]).mkdir()
    for path, data in given.files.items():
        (directory / path[1:]).write_bytes(data)
        os.utime(directory / path[1:], SOURCE_TIMES)
    return attrs.evolve(given, source=directory / "tree")


class Worker:
    def __init__(self) -> None:
        self._processes = Processes()
        self._fixture: object = None
        self._unchanged: dict[object, Mirror] = {}
        """Mirrors with that fixture, which workloads have only read."""

    def measure(self, request: Request) -> Sample:
        workload, count = WORKLOADS[request.workload], request.count
        with TemporaryDirectory(dir=Path.cwd()) as scratch:
            given = _write_source(Path(scratch), workload.generate(Random(request.seed), count))
            plain = Plain(Path(scratch), given.source)
            floor, expected = self._run(plain, workload, workload.floor or workload.run, given, count)

            self._switch_fixture(workload)
            key = request.mirror, request.replicas, count, request.seed
            mirror = self._unchanged.pop(key, None) or self._fill_mirror(request, workload, given)
            profile = cProfile.Profile() if request.profile_order else None
            with mirror.served() if request.is_served else nullcontext():
                usage, result = self._run(mirror, workload, workload.run, given, count, profile)

            if workload.reads:
                assert _comparable(result) == _comparable(expected), "the result differs from a plain directory's"
                self._unchanged[key] = mirror
            else:
                check_files(plain.root, mirror.copies())
                if any(plain.out.iterdir()):
                    check_files(plain.out, [mirror.out], _contents)  # an off-site copy has modes of its own
                shutil.rmtree(mirror.directory)
        return Sample(usage, floor, _as_text(profile, request.profile_order) if profile else "")

    def _switch_fixture(self, workload: Workload) -> None:
        fixture = workload.generate, workload.prepare, workload.layer, workload.has_new_disk
        while fixture != self._fixture and self._unchanged:
            shutil.rmtree(self._unchanged.popitem()[1].directory)
        self._fixture = fixture

    def _fill_mirror(self, request: Request, workload: Workload, given: Inputs) -> Mirror:
        """Copying another mirror's bricks would be faster, but a copied brick has no valid stamps or marks."""
        directory = Path(mkdtemp(dir=Path.cwd()))
        mirror = Mirror(directory, self._processes, request.mirror, request.replicas, workload.layer)
        with ExitStack() as stack:
            workload.prepare(mirror.blocking(stack).target, given)
        if workload.has_new_disk:
            mirror.erase_last_brick()
        return mirror

    def _run(
        self,
        subject: Mirror | Plain,
        workload: Workload,
        run: Run,
        given: Inputs,
        count: int,
        profile: cProfile.Profile | None = None,
    ) -> tuple[Usage, object]:
        """Return the usage per item, and the result. Opening and closing the interface are not measured."""
        given, results = attrs.evolve(given, out=subject.out), []

        def work() -> None:
            with profile or nullcontext():
                results.append(session.call(run, session.target, given))
                if not workload.reads:
                    session.settle()

        with ExitStack() as stack:
            session: Session = getattr(subject, workload.interface)(stack)
            if workload.is_warm:
                session.call(run, session.target, given)
            session.settle()
            gc.collect()
            return self._processes.measure(work, count), results.pop()


def _as_text(profile: cProfile.Profile, order: str) -> str:
    pstats.Stats(profile, stream=(text := io.StringIO())).strip_dirs().sort_stats(order).print_stats(PROFILE_LINES)
    return text.getvalue()


def _import_all(package: str) -> None:
    """Import a package and its modules, so that no workload pays for a lazy import."""
    for module in pkgutil.iter_modules(import_module(package).__path__, f"{package}."):
        if not module.name.endswith((".__main__", ".testing", ".demo")):
            load = _import_all if module.ispkg else import_module
            with suppress(ImportError):  # it needs another system, or an extra
                load(module.name)


def main() -> None:
    replies = os.fdopen(os.dup(sys.stdout.fileno()), "w")
    os.dup2(sys.stderr.fileno(), sys.stdout.fileno())
    resource.setrlimit(resource.RLIMIT_NOFILE, (resource.getrlimit(resource.RLIMIT_NOFILE)[1],) * 2)
    os.umask(0o022)
    _import_all(volgraph.__name__)
    gc.freeze()  # or each full collection would scan all those modules
    try:
        worker = Worker()
        for line in sys.stdin:
            print(json.dumps(worker.measure(Request(*json.loads(line)))), file=replies, flush=True)
    except Exception:
        traceback.print_exc()
    finally:
        os.killpg(os.getpid(), signal.SIGKILL)  # this process leads a group with its services
