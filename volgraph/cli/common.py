"""Code shared by the commands: the event loop, common arguments, opening specs, output and hints.

A command's coroutine runs until it returns or a signal stops it. Output is drawn with rich on a terminal if that is
installed, and is plain text otherwise.
"""

import argparse
import asyncio
import errno
import logging
import os
import posixpath
import re
import signal
import sys
import time
from collections import Counter
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Iterator, Sequence
from contextlib import AsyncExitStack, ExitStack, asynccontextmanager, contextmanager
from datetime import date, datetime, timedelta
from functools import partial
from importlib.util import find_spec
from typing import Any
from unicodedata import combining, normalize
lazy from difflib import get_close_matches

import anyio
from attrs import frozen
lazy from rich import box
lazy from rich.console import Console
lazy from rich.progress import (
    BarColumn,
    DownloadColumn,
    Progress,
    SpinnerColumn,
    TextColumn,
    TimeElapsedColumn,
    TransferSpeedColumn,
)
lazy from rich.table import Table
lazy from rich.text import Text

from volgraph.graph import Graph, Translator, all_that_is_wrong, host, load_class
from volgraph.graph.linking.registry import type_name
from volgraph.graph.linking.render import ASCII, Strokes
from volgraph.graph.logs import best_effort, get_logger
from volgraph.graph.net.base import name_of_user
from volgraph.graph.options import duration, size
from volgraph.graph.status import Remedy, SpecWords
from volgraph.graph.status.diagnosis import blank_clusters
from volgraph.graph.status.text import UNNAMED, hints, other_notes, remedies_of, with_remedies
from volgraph.volspec import Spec, SpecError, load, parse
from volgraph.volspec.problem import printable
from volgraph.volspec.reading import SCHEME, in_cluster, not_found, partition_spec, spec_text
from volgraph.volspec.source import FILE_SIZE_MAX
lazy from volgraph.translators.cluster.afr import HealReport

from ..errors import detail_of, origin_notes
from ..imports import resolve_imports_at_risk
from ..opening import YAML, fetch_with_retry, fetched, graph_of, volume_on
from ..text import quoted
from ..vfs.bricks import bricks_of
from ..vfs.portal import loop_options
from ..vfs.resolver import components
from ..volume import Volume
from . import COMMAND_ALIASES, COMMANDS, JOBS, SERVICES, startup
lazy from ..daemon.reloads import running_spec
lazy from ..fuse.mountpoint import TYPE, mounted_at, real_path

log = get_logger()


class EndedBySignal(Exception):
    """A signal stopped the command. The argument is the signal number."""


class WithoutTraceback(logging.Formatter):
    """Omits tracebacks, so that a command without a log prints one line per error."""

    def formatException(self, ei: object) -> str:
        return ""


def run[R](work: Callable[..., Awaitable[R]], *args: object) -> R:
    """Run a command's coroutine on asyncio, with uvloop if it is installed.

    SIGTERM, SIGHUP and Ctrl-Break cancel the coroutine, so volumes are still closed and temporary files removed.
    """
    if logging.lastResort is not None:
        logging.lastResort.setFormatter(WithoutTraceback())
    return anyio.run(partial(_until_signal, work, *args), backend="asyncio", backend_options=loop_options())


async def _until_signal[R](work: Callable[..., Awaitable[R]], *args: object) -> R:
    scope, received = anyio.CancelScope(), list[int]()

    def end(number: int) -> None:
        received.append(number)
        scope.cancel()

    loop = asyncio.get_running_loop()
    loop.call_later(startup.SHORT_SECONDS, startup.resume)
    loop.call_later(startup.SHORT_SECONDS, resolve_imports_at_risk)
    # Keep SIGHUP ignored under nohup.
    numbers = [each for each in host.signals("TERM", "HUP", "BREAK") if signal.getsignal(each) is signal.SIG_DFL]
    with _handling(numbers, end), scope:
        return await work(*args)
    raise EndedBySignal(received[0])


@contextmanager
def _handling(numbers: Iterable[int], handler: Callable[[int], object]) -> Iterator[None]:
    """Call `handler` on the event loop for each of these signals, at least until the block ends."""
    loop = asyncio.get_running_loop()
    with ExitStack() as restore:
        for number in numbers:
            try:
                loop.add_signal_handler(number, handler, number)
            except NotImplementedError:  # Windows
                before = signal.signal(number, lambda received, _: loop.call_soon_threadsafe(handler, received))
                restore.callback(signal.signal, number, before)
        yield


@contextmanager
def stop_requests() -> Iterator[Callable[[], Awaitable[object]]]:
    """Catch the signals that stop a service in order. Yield a function that waits for one."""
    numbers = host.signals("TERM", "INT", "BREAK")
    if host.IS_WINDOWS:
        received = asyncio.Queue[int]()
        with _handling(numbers, received.put_nowait):
            yield received.get
    else:
        with anyio.open_signal_receiver(*numbers) as signals:
            yield partial(anext, signals)


WAIT_SECONDS = 10.0


class UsageError(Exception):
    """An invalid command line, with hints on how to correct it."""

    def __init__(self, message: str, *hints: str) -> None:
        super().__init__(message)
        self.remedies = tuple(map(Remedy, hints))


# --- SPEC:/path arguments ---------------------------------------------------------------------------------------------


@frozen
class VolumePath:
    """`SPEC:/path`: a path inside the volume of a spec."""

    spec: str
    path: str

    def __fspath__(self) -> str:
        return self.path

    def __str__(self) -> str:
        return f"{self.spec}:{self.path}"

    def join(self, name: str) -> VolumePath:
        return VolumePath(self.spec, posixpath.join(self.path, name))


def any_path(text: str) -> VolumePath | str:
    """Parse a path that is either inside a volume or local.

    The first `:/` separates spec and path, or the second in `gluster://HOST/ID:/path`. A local path that contains `:/`
    is written `./a:/b`, which names a volume only if a file `a` exists and `a:` does not. Raise ENOENT if the spec does
    not exist and the text looks like a GlusterFS volume. `SPEC:` is the root, unless a local file has that very name.
    """
    if text.endswith(":") and not os.path.lexists(text) and any_path(f"{text}/") == VolumePath(text[:-1], "/"):
        return VolumePath(text[:-1], "/")
    spec, divider, path = partition_spec(text)
    is_local = text.startswith("./") and (not os.path.isfile(spec) or os.path.lexists(f"{spec}:"))
    if not divider or not spec or is_local:
        return text
    if in_cluster(text) and not os.path.lexists(spec):  # only here is the whole argument available
        raise OSError(errno.ENOENT, not_found(text, spec), spec)
    return VolumePath(spec, "/" + path)


def is_same_spec(one: str, other: str) -> bool:
    """Return whether two spec names, relative or absolute, refer to the same file."""
    (above, name), (its_above, its_name) = os.path.split(one), os.path.split(other)
    return one == other or (
        name == its_name and os.path.isfile(one) and os.path.realpath(above) == os.path.realpath(its_above)
    )


def path_or_root(text: str) -> VolumePath:
    """Parse a path inside a volume. A bare spec means the root of its volume."""
    found = any_path(text)
    if isinstance(found, VolumePath):
        return found
    if meant := with_slash(text):
        raise OSError(errno.ENOENT, f"No such file or directory (did you mean {meant}?)", text)
    if meant := with_divider(text):
        raise OSError(errno.ENOTDIR, f"Not a directory (did you mean {meant}?)", text)
    return VolumePath(found, "/")


def with_slash(text: str) -> str:
    """Suggest `photos.vol:/2020` for `photos.vol:2020`.

    Return "" unless `photos.vol` is a file and nothing exists under the whole text.
    """
    spec, colon, path = partition_spec(text, ":")
    path = path.replace(os.sep, "/").removeprefix("/")
    return f"{spec}:/{path}" if colon and os.path.isfile(spec) and not os.path.lexists(text) else ""


def with_divider(text: str) -> str:
    """Suggest `photos.vol:/2020` for `photos.vol/2020` if `photos.vol` is a file. Otherwise return ""."""
    spec, slash, path = text.rpartition("/")
    while slash and not os.path.isfile(spec):
        spec, slash, more = spec.rpartition("/")
        path = f"{more}/{path}"
    return f"{spec}:/{path}" if slash else ""


def with_colon(text: str) -> str:
    """Suggest `gluster://nas/photos:/2020` for `gluster://nas/photos/2020`. Otherwise return "".

    Use this only where a path is required, because a volume name may also contain a slash.
    """
    found = re.fullmatch(r"(gluster://[^/]+/[^/:]+)(/.*)?", text)
    return f"{found[1]}:{found[2] or '/'}" if found else ""


def full_path(text: str) -> VolumePath:
    """Parse `SPEC:/path`. Raise `UsageError` if the `:/` is missing."""
    found = any_path(text)
    if isinstance(found, str):
        meant = with_slash(text) or with_divider(text) or with_colon(text)
        meant = meant or f"{text if os.path.isfile(text) else 'SPEC'}:/path"
        raise UsageError(f"{text} is not a path in a volume", f"write {meant}")
    return found


def whole_volume(command: str, text: str) -> VolumePath:
    """Parse a spec, and return the root of its volume. Raise `UsageError` for a path, which would be ignored."""
    where = path_or_root(text)
    if where.path != "/":
        raise UsageError(f"{command} cannot be limited to a path", "name the spec without a path")
    return where


def require_spec_first(command: str, spec: str, other: str) -> None:
    """Raise `UsageError` for swapped arguments, as in `eject b photos.vol`."""
    names_volume = spec.startswith(SCHEME) or os.path.isfile(partition_spec(spec)[0]) or os.path.isfile(spec)
    if os.path.isfile(partition_spec(other)[0]) and not names_volume:
        raise UsageError(f"{command}: the spec comes first", f"run: volgraph {command} {quoted(other)} {quoted(spec)}")


# --- subcommands and shared options -----------------------------------------------------------------------------------


def add_command(commands: Any, name: str, description: str = "", example: str = "") -> argparse.ArgumentParser:
    """Add a subcommand. Its help text is its summary from `COMMANDS`, followed by `description`.

    `example` has the arguments of a typical call.
    """
    help = COMMANDS[name].help
    others = [other for other, meant in COMMAND_ALIASES.items() if meant == name]
    parser: argparse.ArgumentParser = commands.add_parser(
        name, aliases=others, help=help, description=f"{help[0].upper()}{help[1:]}. {description}".strip()
    )
    if example:
        parser.epilog = f"Example: `volgraph {name} {example}`"
    if name in (*SERVICES, *JOBS):
        parser.set_defaults(is_service=name in SERVICES)
        parser.add_argument_group("logging").add_argument(
            "--log-level",
            type=str.lower,
            choices=("debug", "info", "warning", "error"),
            default="info" if name in SERVICES else None,
            metavar="LEVEL",
            help="what to log to stderr: error; warning; info, which adds replica states and why each copy is"
            " overwritten or removed; or debug, which adds all other heals and ignored errors"
            f" (default {'info' if name in SERVICES else 'warning'})",
        )
    return parser


def add_subtree_argument(parser: argparse.ArgumentParser) -> None:
    parser.add_argument(
        "spec",
        metavar="SPEC[:/path]",
        help="the volume's spec or mount point; with a path, only that file or directory tree",
    )


def add_spec_options(parser: argparse.ArgumentParser, *, waits: bool = True) -> None:
    parser.set_defaults(wait=WAIT_SECONDS, patient=False)
    group = parser.add_argument_group("spec options")
    group.add_argument(
        "--set",
        action="append",
        default=[],
        metavar="NAME=VALUE",
        help="substitute VALUE for ${NAME} in the spec",
        dest="params",
    )
    add_plugin_option(group)
    group.add_argument(
        "--dialect", choices=("modern", "1.3"), default="modern", help="grammar of the volfile (default modern)"
    )
    group.add_argument("--top", metavar="VOLUME", help="use this volume of the spec instead of the last one")
    if waits:
        group.add_argument(
            "--wait",
            type=seconds,
            action=WaitAction,
            metavar="SECONDS",
            help=f"how long to wait for bricks and servers (default {WAIT_SECONDS:g}); if given, also wait for"
            " servers that have not started yet",
        )


class WaitAction(argparse.Action):
    """An explicit `--wait` also sets `args.patient`, to wait for servers that have not started yet."""

    def __call__(
        self, parser: argparse.ArgumentParser, args: argparse.Namespace, value: object, option: str | None = None
    ) -> None:
        args.wait, args.patient = value, True


def add_plugin_option(parser: argparse._ActionsContainer) -> None:
    parser.add_argument(
        "--plugin",
        action="append",
        default=[],
        metavar="[TYPE=]MODULE:CLASS",
        help="load a translator class; without TYPE=, its type is the class's type_name, or features/<class-name>",
    )


def spec_options_of(args: argparse.Namespace) -> list[str]:
    """Return the spec options as command-line words, for use in suggested commands."""
    words = [word for pair in args.params for word in ("--set", pair)]
    words += [word for plugin in args.plugin for word in ("--plugin", plugin)]
    words += [] if args.dialect == "modern" else ["--dialect", args.dialect]
    return words + ([] if args.top is None else ["--top", args.top])


def words_of(args: argparse.Namespace, spec: str) -> SpecWords:
    """Return how a suggested command names a spec, with the options of this one."""
    return SpecWords(spec, spec_options_of(args))


def byte_rate(text: str) -> float:
    """Parse a rate in bytes per second, such as `20MB`."""
    try:
        return float(size(1).read(text))
    except ValueError as error:
        raise argparse.ArgumentTypeError(str(error)) from None


def seconds(text: str) -> float:
    try:
        number = float(text)
    except ValueError:
        number = -1.0
    if not number >= 0:  # also rejects "nan"
        raise argparse.ArgumentTypeError(f"'{text}' is not a number of seconds: write 0 or more")
    return number


def age(text: str) -> float:
    """Parse an age such as 2h or `3 days ago`. Return seconds."""
    short = text.strip().removesuffix("ago").replace(" ", "")
    for word, unit in {"second": "s", "minute": "min", "hour": "h", "day": "d", "week": "w"}.items():
        short = re.sub(f"{word}s?$", unit, short)
    try:
        return float(duration().read(short))
    except ValueError:
        raise argparse.ArgumentTypeError(f"'{text}' is not an age: write a number with s, min, h, d or w") from None


def moment(text: str) -> float:
    """Parse an ISO 8601 time, a time of today or yesterday, or an age with a unit. Return seconds since the epoch."""
    text = iso = text.strip()
    try:
        if text == "yesterday" or re.fullmatch(r"[0-9.]+ ?[a-z]+( ago)?", text):
            return time.time() - age(text.replace("yesterday", "1d"))
        if clock := re.fullmatch(r"(?:(yesterday) |today )?(\d?\d)(:\d\d(?::[0-9.]+)?)", text):
            iso = f"{date.today() - timedelta(days=bool(clock[1]))} {clock[2]:0>2}{clock[3]}"
        found = datetime.fromisoformat(iso).timestamp()
    except ValueError, OverflowError, argparse.ArgumentTypeError:
        message = f"'{text}' is not a time: write '2026-12-29 16:00', 16:00, 'yesterday 16:00', or an age such as 2h"
        raise argparse.ArgumentTypeError(message) from None
    if found > time.time():
        raise argparse.ArgumentTypeError(f"'{iso}' is in the future")
    return found


# --- reading, linking and opening specs -------------------------------------------------------------------------------


def params(args: argparse.Namespace) -> dict[str, str]:
    """Return the values given with --set, by name. An error quotes none of them, since it may be a password."""
    pairs = [text.partition("=") for text in args.params]
    if not all(name and equals for name, equals, _ in pairs):
        raise UsageError("invalid parameter: a --set has no NAME= before its value", "write NAME=VALUE")
    return {name: value for name, _, value in pairs}


def plugins(args: argparse.Namespace) -> dict[str, type[Translator]]:
    """Load the --plugin classes, by type name. Their modules may be in the current directory."""
    found: dict[str, type[Translator]] = {}
    if args.plugin and os.getcwd() not in sys.path:
        sys.path.append(os.getcwd())
    for text in args.plugin:
        name, equals, reference = text.rpartition("=")
        try:
            cls = load_class(reference)
        except ValueError as error:
            raise UsageError(f"--plugin {text}: {error}") from error
        found[name if equals else type_name(cls)] = cls
    return found


async def read(args: argparse.Namespace, spec: str) -> Spec:
    """Load a spec from a file, or fetch it from a server."""
    if spec.startswith(SCHEME):
        fetch = fetch_with_retry if args.patient else fetched
        return await fetch(spec, args.wait, params(args), plugins(args), args.dialect)
    return load(spec, params=params(args), dialect=args.dialect)


async def linked(args: argparse.Namespace, spec: str, serve: bool = False) -> Graph:
    """Return a spec's graph, not started. Unless `serve`, it binds no port and its top is the exported volume."""
    source = await read(args, spec) if spec.startswith(SCHEME) else await _file_or_running_spec(spec)
    graph = graph_of(source, args.top, params(args), plugins(args), args.dialect, serve=serve)
    graph.options.wait_for_servers, graph.options.spec_options = args.patient, spec_options_of(args)
    args.opened = words_of(args, spec)  # for the hints of an error that ends the command
    return graph


async def _file_or_running_spec(name: str) -> str | Spec:
    """Return the name of a spec file as it is. For a mount point, return the spec that the mount runs."""
    if os.path.isfile(name):
        return name
    point = mounted_at(real_path(name))
    if point is None or point.type != TYPE:
        return name
    if (spec := await running_spec(name)) is None:
        error = IsADirectoryError(errno.EISDIR, "is a mount point whose process does not share its spec", name)
        raise with_remedies(error, [Remedy(f"name its spec instead: {quoted(point.source)}")])
    return spec


def from_stdin(args: argparse.Namespace) -> Graph:
    """Return the graph of the spec on stdin, not started. Relative paths resolve against the current directory."""
    text = spec_text(sys.stdin.buffer.read(FILE_SIZE_MAX + 1), "<stdin>")
    if not text.strip():
        raise UsageError("stdin is empty", "write `volgraph ... - <SPEC`, or name the spec file")
    types, is_yaml = plugins(args), YAML.search(text)
    try:
        spec = parse(text, "<stdin>", args.dialect, params(args), "yaml" if is_yaml else "vol")
    except SpecError as error:
        raise all_that_is_wrong(error, types) from None
    spec.folder = os.getcwd()
    return graph_of(spec, args.top, types=types, serve=False)


def one_volume(graph: Graph, spec: str) -> Graph:
    """Return the graph, or raise `UsageError` if its top is a server with several independent exports."""
    if graph.top.listens:
        names = ", ".join(child.name for child in graph.top.children)
        raise UsageError(f"{spec}: {graph.top.name} exports several volumes", f"choose one with --top: {names}")
    return graph


@asynccontextmanager
async def opened(args: argparse.Namespace, spec: str) -> AsyncIterator[Volume]:
    """Open a spec's volume. Its errors name paths as `SPEC:/path`."""
    async with volume_on(one_volume(await linked(args, spec), spec), args.wait, spec, brief=True) as volume:
        yield volume


@asynccontextmanager
async def volumes(args: argparse.Namespace) -> AsyncIterator[Callable[[str], Awaitable[Volume]]]:
    """Yield a function that returns a spec's volume. Each spec is opened only once."""
    async with AsyncExitStack() as stack:
        found: dict[str, Volume] = {}

        async def volume_of(spec: str) -> Volume:
            spec = next((each for each in found if is_same_spec(each, spec)), spec)
            if spec not in found:
                found[spec] = await stack.enter_async_context(opened(args, spec))
            return found[spec]

        yield volume_of


# --- output -----------------------------------------------------------------------------------------------------------

CLEARER_TEXTS: dict[int | None, str] = {
    errno.ENOTCONN: "it cannot be reached now",
    errno.E2BIG: "its extended attributes are too large for the file system",
}
"""Replacements for the system's texts, which speak of sockets and argument lists."""
ERRORS_WITH_NODE = (errno.ENOTCONN, errno.EIO, errno.ENOSPC)
"""Errors that are printed with the node that raised them, so that the user knows where to look."""


def name_of(name: str, literal: bool = False) -> str:
    """Format a file name for output.

    On a terminal it is quoted as by GNU ls, so that control characters are not interpreted. With `literal`, or if
    stdout is not a terminal, it is unchanged.
    """
    return quoted(name) if sys.stdout.isatty() and not literal else name


def when(seconds: int) -> str:
    """Format a timestamp as local time."""
    try:
        return time.strftime("%Y-%m-%d %H:%M:%S", time.localtime(seconds))
    except OverflowError, ValueError, OSError:  # a server may send any number
        return f"@{seconds}"


def describe(error: OSError) -> str:
    """Format an error as one line: `mirror.vol:/a: No such file or directory`."""
    text = error.strerror or str(error) or type(error).__name__
    if error.errno in CLEARER_TEXTS and (detail := detail_of(error)) is not None:
        text = CLEARER_TEXTS[error.errno] + (f" ({detail})" if detail else "")
    names = [host.fsdecode(name) for name in (error.filename, error.filename2) if isinstance(name, str | bytes)]
    if names:
        text = f"{' -> '.join(names)}: {text}"
    notes = other_notes(error)
    if error.errno not in ERRORS_WITH_NODE:
        notes = [note for note in notes if note not in origin_notes(error)]
    text += "".join(f" ({note})" for note in notes)
    return printable(text)


def complain(error: OSError, spec: SpecWords = UNNAMED) -> None:
    report(describe(error), map(spec.resolve, remedies_of(error)))


def report(fact: str, remedies: Iterable[Remedy] = ()) -> None:
    """Print an error or a warning to stderr, followed by one hint per line."""
    print(f"volgraph: {printable(fact)}", *hints(remedies), sep="\n", file=sys.stderr)


@contextmanager
def if_interrupted(state: str, *remedies: Remedy) -> Iterator[None]:
    """If a signal stops the block, print the state in which it leaves the volume, and how to resume."""
    try:
        yield
    except anyio.get_cancelled_exc_class():
        report(f"interrupted: {state}" if state else "interrupted", remedies)
        raise


def watched() -> bool:
    """Return whether the output is a terminal and rich is installed."""
    return sys.stdout.isatty() and sys.stderr.isatty() and find_spec("rich") is not None


def strokes() -> Strokes:
    return Strokes() if (sys.stdout.encoding or "").lower().startswith("utf") else ASCII


def table(headers: Sequence[str], rows: Sequence[Sequence[str]]) -> None:
    if watched():
        drawn = Table(*headers, box=box.SIMPLE_HEAD, header_style="bold")
        for row in rows:
            drawn.add_row(*(Text(cell) for cell in row))
        Console().print(drawn)
        return
    widths = [max(len(line[column]) for line in (headers, *rows)) for column in range(len(headers) - 1)]
    for line in (headers, *rows):
        print(*(cell.ljust(width) for cell, width in zip(line, widths, strict=False)), line[-1], sep="  ")


@contextmanager
def progress(title: str, total: int | None = None) -> Iterator[Callable[[str, int], None]]:
    """Show a progress bar on a terminal. `total` is the number of bytes, if known.

    Yield a function to call with each path and the bytes copied since the previous call.
    """
    if not watched():
        yield lambda path, size: None
        return
    columns = (SpinnerColumn(), TextColumn("{task.description}", markup=False), BarColumn(), DownloadColumn())
    with Progress(*columns, TransferSpeedColumn(), console=Console(stderr=True), transient=True) as shown:
        task = shown.add_task(printable(title), total=total)
        names, last = 0, ""

        def step(path: str, size: int) -> None:
            nonlocal names, last
            names, last = names + (path != last), path
            shown.update(
                task, advance=size, description=printable(f"{title}: {names} {'entry' if names == 1 else 'entries'}")
            )

        yield step


LINE_SECONDS = 60.0
POLL_SECONDS = 0.5


class PeriodicProgress:
    """Prints progress to stderr once a minute, for output that is not a terminal."""

    def __init__(self, title: str, now: Callable[[], float]) -> None:
        self._title = title
        self._now = now
        self._printed_at = now()

    def set_text(self, text: str) -> None:
        if self._now() - self._printed_at >= LINE_SECONDS:
            self._printed_at = self._now()
            print(printable(f"volgraph: {self._title}: {text}"), file=sys.stderr, flush=True)


@contextmanager
def at_work(title: str) -> Iterator[Callable[[str], None]]:
    """Show a spinner, a status text and the elapsed time on a terminal.

    Yield a function that sets the text. Without a terminal, it prints the text once a minute.
    """
    if not watched():
        yield PeriodicProgress(title, time.monotonic).set_text
        return
    columns = (SpinnerColumn(), TextColumn("{task.description}", markup=False), TimeElapsedColumn())
    with Progress(*columns, console=Console(stderr=True), transient=True) as shown:
        task = shown.add_task(printable(title), total=None)
        yield lambda text: shown.update(task, description=printable(f"{title}: {text}"))


@contextmanager
def polling(graph: Graph, show: Callable[[], Awaitable[None]]) -> Iterator[None]:
    """Call `show` periodically during the block."""

    async def poll() -> None:
        took = 0.0
        while True:
            await anyio.sleep(POLL_SECONDS * (1 + 10 * took))  # each query slows an owner down
            began = time.monotonic()
            with best_effort(log):  # the owner of the bricks has exited, which the job reports
                await show()
            took = time.monotonic() - began

    graph.tasks.start_daemon(daemon := poll())
    try:
        yield
    finally:
        graph.tasks.end_daemon(daemon)


@contextmanager
def operations_shown(volume: Volume, title: str) -> Iterator[None]:
    """Show the number of fops of a job that has no other measure. A quick job shows nothing."""
    set_text: Callable[[str], None] | None = None

    async def show() -> None:
        nonlocal set_text
        set_text = set_text or display.enter_context(at_work(title))
        set_text(f"{volume._caller.operations:,} operations")

    with ExitStack() as display, polling(volume.graph, show):
        yield


# --- counts per directory ---------------------------------------------------------------------------------------------

DIRECTORIES_SHOWN = 20
"""With more directories than this, the deepest are merged into their parents."""


class DirectoryCounts:
    """Counts objects of one kind by directory and `about`, the rest of their line, such as the blamed replica."""

    def __init__(self, title: str) -> None:
        self._title = title
        self._counts = Counter[tuple[str, str]]()

    def add(self, path: str, about: str) -> None:
        self._counts[posixpath.dirname(path) or "/", about] += 1

    def lines(self) -> Iterator[str]:
        counts = self._counts
        while len(counts) > DIRECTORIES_SHOWN and (deepest := max(directory.count("/") for directory, _ in counts)) > 1:
            above = Counter[tuple[str, str]]()
            for (directory, about), count in counts.items():
                above[posixpath.dirname(directory) if directory.count("/") == deepest else directory, about] += count
            counts = above
        for (directory, about), count in sorted(counts.items()):
            yield printable(f"{self._title:11}  {count:,} more in {directory}{about}")


# --- hints for a missing path -----------------------------------------------------------------------------------------
# A hint names a similar path that exists, or the directory to create first.

NOT_MADE = "No such directory (create it with mkdir)"
NOT_MADE_ABOVE = "The parent directory does not exist (create it with mkdir -p)"
COMPARED_MAX = 5000
"""In larger directories fuzzy matching would take seconds, so only differences in case or accents are found."""


async def suggest_similar_path(volume: Volume, where: VolumePath, error: OSError) -> None:
    """If `error` is an ENOENT for this path, add a suggestion to its message."""
    if error.errno != errno.ENOENT or await _is_there(volume, where.path):
        return
    if meant := await _meant(volume, where.path):
        error.strerror = f"No such file or directory (did you mean {quoted(f'{where.spec}:{meant}')}?)"
    elif set("*?") & set(where.path):
        error.strerror = (
            "No such file or directory (the shell does not expand wildcards in a volume: name each file, or mount it)"
        )


@asynccontextmanager
async def suggesting_similar_path(volume: Volume, where: VolumePath) -> AsyncIterator[None]:
    try:
        yield
    except OSError as error:
        await suggest_similar_path(volume, where, error)
        raise


async def suggest_mkdir(volume: Volume, new: VolumePath, error: OSError) -> None:
    """If a new path failed because its directory is missing, say so in the error's message."""
    path = new.path.rstrip("/")
    with best_effort(log):
        if error.errno == errno.ENOTDIR and path != new.path and not await volume.exists(path):
            error.strerror = NOT_MADE
        elif error.errno == errno.ENOENT and not await volume.exists(posixpath.dirname(path)):
            error.strerror = NOT_MADE_ABOVE


async def _meant(volume: Volume, path: str) -> str:
    """Return an existing path that differs in one component, or ""."""
    here, names = "/", [host.fsdecode(name) for name in components(host.fsencode(path))]
    for depth, name in enumerate(names, 1):
        below = posixpath.join(here, name)
        if not await _is_there(volume, below):
            like = ""
            with best_effort(log):  # a failed listing must not replace the error
                like = _like(name, await volume.listdir(here))
            found = posixpath.join(here, like, *names[depth:])
            return found if like and await _is_there(volume, found) else ""
        here = below
    return ""


async def _is_there(volume: Volume, path: str) -> bool:
    try:
        await volume.lstat(path)
    except OSError:
        return False
    return True


def _like(name: str, others: Sequence[str]) -> str:
    plain = {_plain(other): other for other in others}
    if _plain(name) in plain:
        return plain[_plain(name)]
    found = get_close_matches(_plain(name), plain, 1, 0.7) if len(plain) <= COMPARED_MAX else ()
    return plain[found[0]] if found else ""


def _plain(name: str) -> str:
    """Fold case and strip accents."""
    return "".join(char for char in normalize("NFKD", name) if not combining(char)).casefold()


# --- warning about a newly initialised mirror -------------------------------------------------------------------------
# The disks of an existing mirror may just be unmounted.


async def warn_if_new(graph: Graph, spec: str) -> None:
    """Warn if a new mirror was started and is empty. If it has files, the directories in use are evidently there."""
    for problem in await blank_clusters(graph.nodes):
        report(f"{spec}: {problem.message}", problem.remedies)


# --- hints for brick files of another user ----------------------------------------------------------------------------
# An unprivileged user cannot heal files that another user, such as root, owns.

REFUSED = (errno.EPERM, errno.EACCES)


def foreign_owner_hints(graph: Graph, report: HealReport) -> Iterator[str]:
    """For each local brick with such failures, yield the files' owner and the `chown` command that fixes them."""
    paths = [item.path for item in report.failed if item.path and any(code in REFUSED for _, code in item.errors)]
    if not paths or not host.geteuid():
        return
    for brick, directory in bricks_of(graph).items():
        found = dict[str, int]()
        for path in paths:
            place = directory + host.fsdecode(path)
            with best_effort(log):
                found[place] = os.lstat(place).st_uid
        strange = [place for place, uid in found.items() if uid != host.geteuid()]
        if strange:
            what = strange[0] if len(strange) == 1 else f"{strange[0]} and {len(strange) - 1:,} more"
            where = strange[0] if len(strange) == 1 else directory
            command = f"sudo chown -hR {host.geteuid()}:{host.getegid()} {quoted(where)}"
            owner = name_of_user(found[strange[0]])
            yield f"{printable(f'{brick}: {what} belongs to {owner}')}: {command}; then heal again"
