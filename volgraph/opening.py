"""`volgraph.open`: start a graph, from a spec or from translators built in Python, and return its `Volume`."""

import errno
import math
import os
import re
from collections.abc import AsyncIterator, Callable, Mapping
from contextlib import AbstractAsyncContextManager, AsyncExitStack, ExitStack, asynccontextmanager, closing, suppress
from functools import partial, wraps
from types import TracebackType
from typing import NoReturn

from volgraph.graph import Graph, Seams, State, Translator, all_that_is_wrong, fail, host, link
from volgraph.graph.admin import find_all
from volgraph.graph.graph import Origin
from volgraph.graph.link import check, used_nodes
from volgraph.graph.logs import get_logger, warn_lines
from volgraph.graph.options import option_warnings
from volgraph.graph.runtime.brick_record import BrickRecord, Formattable
from volgraph.graph.status.diagnosis import absences, diagnose, not_up
from volgraph.graph.status.text import lines
from volgraph.volspec import Dialect, Params, Spec, SpecError, load, parse
from volgraph.volspec.reading import SCHEME as SCHEME
from volgraph.volspec.redaction import without_credentials
lazy from volgraph.translators.protocol import add_watch, fetch_spec, found_no_server, refuse_local_types

from .errors import CLOSED, StrPath, at_path
from .imports import REPLICATION, resolve_imports_at_risk, resolve_lazy_imports
from .text import spec_words
from .unsynced import synced_at_end
from .vfs.bricks import bricks_of
from .vfs.portal import loop_options as loop_options
from .volume import Volume
lazy from .admin.membership import refuse_site
lazy from .reloading import ReloadableGraph
lazy from .sharing.acquire import enter_or_attach

# --- fetching a spec from a server or glusterd: gluster://HOST[:PORT]/ID ----------------------------------------------

URL = re.compile(r"gluster://(\[[0-9A-Fa-f:.]+\]|[A-Za-z0-9._-]+)(?::([0-9]{1,5}))?/(.+?)/*", re.DOTALL)
PORT = 24007
RETRY_SECONDS = 0.2
"""The interval between attempts to reach a server that has not started yet."""


def address_of(url: str) -> tuple[str, int, str]:
    """Parse a URL into host, port and volfile id. Raise EINVAL if it is malformed."""
    if (shown := without_credentials(url)) != url and not URL.fullmatch(url):
        raise OSError(errno.EINVAL, "A URL takes no credentials: write gluster://HOST[:PORT]/ID", shown)
    volume, has_path, _ = url.removeprefix(SCHEME).partition(":/")
    if has_path and "/" in volume:
        raise OSError(errno.EINVAL, f"This is a path in a volume. For the volume write {SCHEME}{volume}", url)
    found = URL.fullmatch(url)
    if found is None or not 0 < int(found[2] or PORT) < 65536:
        raise OSError(errno.EINVAL, "Not the address of a spec: write gluster://HOST[:PORT]/ID", url)
    return found[1].strip("[]"), int(found[2] or PORT), found[3]


async def fetched(
    url: str,
    wait: float,
    params: Params | None = None,
    types: Mapping[str, type[Translator]] | None = None,
    dialect: Dialect = "modern",
    seams: Seams | None = None,
) -> Spec:
    """Fetch a spec within `wait` seconds.

    Raise EINVAL for a malformed URL, ENOENT for an unknown id, and ETIMEDOUT or another network error if the server is
    unreachable. Raise `SpecError` if the spec is invalid or uses a type that fetched specs may not use.
    """
    server, port, key = address_of(url)
    try:
        reply = await fetch_spec((seams or Seams()).network, server, key, port, wait)
    except OSError as error:
        if error.errno is None:  # a failed name lookup has no errno
            error = fail(errno.EHOSTUNREACH)
        if error.errno == errno.ECONNREFUSED:
            error.strerror = f"Connection refused: no glusterd or volgraph server listens on port {port}"
        raise at_path(error, url) from None
    try:
        spec = parse(reply.text, url, dialect=dialect, params=params)
    except SpecError as error:
        raise all_that_is_wrong(error, types) from None
    refuse_local_types(spec, url)
    if reply.by_glusterd:
        add_watch(spec, server, port, key)
    return spec


async def fetch_with_retry(
    url: str,
    wait: float,
    params: Params | None = None,
    types: Mapping[str, type[Translator]] | None = None,
    dialect: Dialect = "modern",
    seams: Seams | None = None,
) -> Spec:
    """Like `fetched`, but retry while the server may not have started yet."""
    clock = (seams or Seams()).clock
    until = clock.monotonic() + wait
    while True:
        try:
            return await fetched(url, until - clock.monotonic(), params, types, dialect, seams)
        except OSError as error:
            if not found_no_server(error) or clock.monotonic() + RETRY_SECONDS >= until:
                raise
        await clock.sleep(RETRY_SECONDS)


# --- opening a volume -------------------------------------------------------------------------------------------------


log = get_logger()


type Source = StrPath | Spec | Translator
"""What a volume is opened from: a spec's path or text, `gluster://HOST[:PORT]/ID`, a `Spec`, or a top translator."""

SPEC_TEXT = re.compile(r"^[ \t]*(volume[ \t]|volumes:).*\n", re.MULTILINE)
"""Distinguishes the text of a spec from a path."""
YAML = re.compile(r"^volumes:", re.MULTILINE)

type Types = Mapping[str, type[Translator]]

WAIT_SECONDS = 10.0
"""The default for `wait`."""


class Opened(AbstractAsyncContextManager[Volume]):
    """The context manager that `open` returns. Misuse, such as a plain `with`, raises an error with a hint."""

    def __init__(self, opening: AbstractAsyncContextManager[Volume]) -> None:
        self._opening = opening

    async def __aenter__(self) -> Volume:
        return await self._opening.__aenter__()

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> bool | None:
        return await self._opening.__aexit__(kind, error, trace)

    def __enter__(self) -> NoReturn:
        raise TypeError("volgraph.open is for coroutines, with `async with`; write `with volgraph.open_sync(...)`")

    def __exit__(self, *ignored: object) -> None:
        """Exists only because `with` looks it up before calling `__enter__`."""

    def __await__(self) -> NoReturn:
        raise TypeError(f"volgraph.open cannot be awaited: {WITH_OR_CONNECT}")

    def __getattr__(self, name: str) -> NoReturn:
        raise AttributeError(f"no {name!r} here: {WITH_OR_CONNECT}")


WITH_OR_CONNECT = "write `async with volgraph.open(...) as vol:`, or `vol = await volgraph.connect(...)`"


def returns_opened[**P](make: Callable[P, AbstractAsyncContextManager[Volume]]) -> Callable[P, Opened]:
    @wraps(make)
    def opened(*args: P.args, **kwargs: P.kwargs) -> Opened:
        return Opened(make(*args, **kwargs))

    return opened


@returns_opened
@asynccontextmanager
async def open(
    source: Source,
    top: str | None = None,
    wait: float | None = None,
    params: Params | None = None,
    types: Types | None = None,
    dialect: Dialect = "modern",
    seams: Seams | None = None,
    label: str = "",
    *,
    reloadable: bool = False,
    uid: int | None = None,
    gid: int | None = None,
) -> AsyncIterator[Volume]:
    """Open a volume, as an async context manager: `async with volgraph.open("mirror.vol") as vol`.

    This starts the graph and waits until every node is up or down. If another volume owns the local bricks, in any
    process, calls go through it. Leaving the block syncs its changes, closes all open files and stops the graph.

    - `source`: the path or text of a spec, `gluster://HOST[:PORT]/ID`, a `Spec`, or the top translator of a graph.
    - `top`: the spec's volume to use, by default the last.
    - `wait`: the limit on the wait, by default 10 seconds. An explicit value also waits for servers that have not
      started yet, unless the volume is up without them.
    - `params`: the value of each `${name}` in the spec.
    - `types`: your own translator classes, by type name.
    - `dialect`: the volfile grammar, `"modern"` or `"1.3"`.
    - `seams`: replacements for the clock, randomness, blocking calls and network, for tests.
    - `label`: if set, errors name paths as `label:path`.
    - `reloadable`: allow `Volume.reconfigure`, and reloads by the processes that use the volume through this one.
    - `uid`, `gid`: the user and group to act as on macOS or Windows. On Windows they default to the variables
      `VOLGRAPH_UID` and `VOLGRAPH_GID`, or else to 65534 (nobody).

    Errors are raised on entering the block:

    - `SpecError` if the spec is invalid, and `OSError` if it cannot be read or fetched.
    - ENOTCONN if the top is not up in time. The message names the nodes that are down, and why.
    - EBUSY if the local bricks are in use and cannot be shared, for example because the specs differ.
    - EINVAL if a uid or gid is invalid, or on Linux differs from the process's.
    - TypeError if `source` or `wait` has the wrong type, or `top`, `params` or `reloadable` comes with a translator.

    Leaving it raises the errors of `Volume.aclose`, unless the block has raised one of its own.
    """
    graph = await linked(source, top, wait, params, types, dialect, seams, reloadable, chosen_user(uid, gid))
    async with volume_on(graph, seconds(wait), label) as volume:
        yield volume


def chosen_user(uid: int | None, gid: int | None) -> tuple[int, int] | None:
    """Return `OpenOptions.user` for the arguments of `open`."""
    own = host.geteuid(), host.getegid()
    user = own[0] if uid is None else host.parse_id("uid", uid), own[1] if gid is None else host.parse_id("gid", gid)
    if user == own:
        return None
    if host.IS_LINUX:  # local bricks, and the processes that share them, rely on the kernel's credentials
        raise OSError(errno.EINVAL, "on Linux a volume has the uid and gid of its process; run it as that user")
    return user


def seconds(wait: float | None) -> float:
    """Return `wait` as a float, or the default for None. Raise TypeError if it is not a number."""
    try:
        number = WAIT_SECONDS if wait is None else float(wait)
    except TypeError, ValueError:
        number = math.nan
    if math.isnan(number):
        raise TypeError(f"wait is a number of seconds: write 30, not {wait!r:.80}")
    return number


@asynccontextmanager
async def volume_on(graph: Graph, wait: float, label: str = "", brief: bool = False) -> AsyncIterator[Volume]:
    """Start a linked graph and yield its volume."""
    with ExitStack() as when_stopped:
        async with started(graph, wait, brief) as running:
            volume = Volume(running, label=label)
            when_stopped.callback(volume._caller.end, CLOSED)
            with closing(volume):
                async with synced_at_end(volume._track_changes().sync):
                    yield volume


async def linked(
    source: Source,
    top: str | None = None,
    wait: float | None = None,
    params: Params | None = None,
    types: Types | None = None,
    dialect: Dialect = "modern",
    seams: Seams | None = None,
    reloadable: bool = False,
    user: tuple[int, int] | None = None,
) -> Graph:
    """Return a source's graph, not started. A spec on a server is fetched first, within `wait` seconds."""
    if isinstance(source, str) and source.startswith(SCHEME):
        fetch = fetched if wait is None else fetch_with_retry
        source = await fetch(source, seconds(wait), params, types, dialect, seams)
    graph = graph_of(source, top, params, types, dialect, seams)
    graph.options.wait_for_servers = wait is not None
    graph.options.user = user
    return made_reloadable(graph) if reloadable else graph


def made_reloadable(graph: Graph) -> Graph:
    """Return the graph to enter in place of one that was linked from a spec, so that it can be reloaded."""
    return ReloadableGraph(graph)


@asynccontextmanager
async def started(graph: Graph, wait: float, brief: bool = False) -> AsyncIterator[Graph]:
    """Run a graph, once every node is up or down. Raise ENOTCONN unless the top is up.

    If another process owns the bricks, this yields a graph attached to it; otherwise other processes may attach to this
    one. `brief` is for commands that usually exit within a second. They accept no clients before then, since those
    would lose the volume immediately.
    """
    warn_of_options(graph)  # first, because such an option may be why the volume stays down
    async with entered(graph, wait, brief) as running:
        if running.top.state is not State.UP:
            await _refuse_flattened_site(running)
            raise not_up(running.top, wait, spec_words(running))
        await warn_of_missing_replicas(running)
        yield running


async def _refuse_flattened_site(graph: Graph) -> None:
    """Raise EINVAL if the top is a site whose bricks list the whole tree. Its own hint is to forget the others."""
    origin = graph.origin
    if origin is not None and any(problem.code == "resized" for problem in diagnose(graph.top)):
        with suppress(SpecError):
            whole = await graph.seams.blocking.run(origin.link, origin.spec, origin.spec.top)
            refuse_site(whole.nodes, graph.top.name)


@asynccontextmanager
async def entered(graph: Graph, wait: float, brief: bool = False) -> AsyncIterator[Graph]:
    """Like `started`, but the volume may be down."""
    graph.options.one_shot = brief
    async with AsyncExitStack() as stack:
        if bricks_of(graph) or graph.is_reloadable:  # a reload may add the first local brick
            graph = await enter_or_attach(stack, graph, wait, brief)
        else:
            await stack.enter_async_context(graph)
        if not brief:  # a command does this once it has run for a while
            resolve_imports_at_risk()
        await graph.heard_from_all(wait)
        if not brief:  # a mirror may have fallen back to the blame rules
            resolve_lazy_imports(REPLICATION)
        yield graph


def graph_of(
    source: Source,
    top: str | None = None,
    params: Params | None = None,
    types: Types | None = None,
    dialect: Dialect = "modern",
    seams: Seams | None = None,
    *,
    serve: bool = True,
) -> Graph:
    """Return the linked graph, not started. `SpecError` lists all problems. For `serve`, see `link`."""
    if isinstance(source, Translator):
        if top is not None or params:
            raise TypeError("top and params belong to a spec; a translator made in Python is its own top")
        graph = Graph(source, seams or Seams())
        check(graph)
        graph.option_warnings = option_warnings(used_nodes(graph.nodes))
        return graph
    if not isinstance(source, Spec | str | bytes | os.PathLike):
        kind = type(source).__name__  # the value may hold a secret
        raise TypeError(f"a volume is opened from a spec, or from a translator such as Memory('a'), not a {kind}")
    first = _spec_of(source, params, types, dialect)

    def link_like_first(spec: Spec, other_top: str | None) -> Graph:
        graph = link(spec, types=types, top=other_top or top, seams=seams, serve=serve)
        _attach_record(graph, first if spec.folder is None else spec)  # a reload from text keeps the file's record
        return graph

    graph, read = link_like_first(first, None), partial(_read, params, types, dialect, seams)
    graph.origin = Origin(first, _location(source, first), read, link_like_first)
    return graph


def _attach_record(graph: Graph, spec: Spec) -> None:
    """Give the local bricks the record of their spec, if that is saved in a file."""
    if bricks := find_all(graph.nodes, Formattable).values():
        record = BrickRecord.of(spec.filename, spec.folder, [brick.directory for brick in bricks])
        for brick in bricks:
            brick.brick_record = record


def _spec_of(source: StrPath | Spec, params: Params | None, types: Types | None, dialect: Dialect) -> Spec:
    if isinstance(source, Spec):
        return source
    try:
        if isinstance(source, str) and SPEC_TEXT.search(source):
            return parse(source, params=params, dialect=dialect, format="yaml" if YAML.search(source) else "vol")
        return load(os.fspath(source), params=params, dialect=dialect)
    except SpecError as error:
        raise all_that_is_wrong(error, types) from None


async def _read(
    params: Params | None, types: Types | None, dialect: Dialect, seams: Seams | None, source: StrPath | Spec
) -> Spec:
    if isinstance(source, str) and source.startswith(SCHEME):
        return await fetched(source, WAIT_SECONDS, params, types, dialect, seams)
    return _spec_of(source, params, types, dialect)


def _location(source: StrPath | Spec, spec: Spec) -> str:
    """Return `Origin.source`. A symlink is kept, since it may be pointed at the next spec."""
    if spec.filename.startswith(SCHEME):
        return spec.filename
    if source is spec or spec.folder is None or not os.path.isfile(spec.filename):
        return ""
    return spec.filename if os.path.isabs(spec.filename) else os.path.join(os.getcwd(), spec.filename)


def warn_of_options(graph: Graph) -> None:
    """Log each option that is set but has no effect."""
    for warning in graph.option_warnings:
        log.warning("%s", warning)


async def warn_of_missing_replicas(graph: Graph) -> None:
    """Log one warning that names all inactive members and misplaced nodes, which would otherwise go unnoticed."""
    if problems := await absences(graph.nodes):
        warn_lines(log, lines(*problems, spec=spec_words(graph)))
