"""Reloading a mount, keeper or server from outside: on SIGHUP, or on a request to its reload socket.

The control socket does not serve for this: a volume without local bricks has none, and an edited spec may name other
bricks. So each process listens on an abstract socket that is named after its spec file, and is listed in
/proc/net/unix. A request and its reply are one line of JSON each, with the protocol number. No request carries a spec:
the process reads its own. Other systems use `loopback` under the same names.

`volgraph top` uses the same socket. It repeats the request `profile` on one connection, and gets the totals since the
first. The profile ends with that connection, and so also if `top` is killed.
"""

import asyncio
import errno
import hashlib
import json
import os
import re
import secrets
import signal
import socket
import struct
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping, Sequence
from contextlib import ExitStack, asynccontextmanager, closing, suppress
from typing import Any
lazy import resource

import anyio
from attrs import frozen

from volgraph.graph import Graph, State, host
from volgraph.graph.admin import Attached, find
from volgraph.graph.graph import Origin, exported_volume
from volgraph.graph.linking.secret_files import all_secrets, expiring_secrets, paths_of
from volgraph.graph.logs import best_effort, get_logger, warn_lines
from volgraph.graph.runtime.processes import is_stopped, why_unresponsive
from volgraph.graph.status import Code, Impact, Problem, Remedy, SpecWords, refusal
from volgraph.graph.status.diagnosis import checked
from volgraph.graph.status.probe import with_problems
from volgraph.graph.status.text import lines, other_notes, remedies_of
from volgraph.graph.status.tree import NodeStatus, nodes_of, problem_as_json, problem_from_json
from volgraph.translators.common.protocol_number import PROTOCOL, protocol_of, require_same_protocol
from volgraph.volspec import Spec, SpecError, parse
from volgraph.volspec.reading import SCHEME
from volgraph.volspec.source import FILE_SIZE_MAX
lazy from volgraph.graph.profile import Profile

from ..admin import admin_of
from ..admin.health import Health, judge
from ..text import spec_words
from . import loopback
lazy from ..fuse.mountpoint import TYPE, mounted_at, real_path
lazy from ..fuse.status import servers
lazy from .traffic import Traffic

log = get_logger()

PREFIX = "volgraph-reload"
NAME_PATTERN = rf"{PREFIX}-(\d+)-([0-9a-f]+)-([0-9a-f]+)-[0-9a-f]+"
NAME = re.compile(rf" 00010000 0001 01 +\d+ @({NAME_PATTERN})$".encode(), re.MULTILINE)
"""A listening socket in /proc/net/unix. Its name has the pid, the two keys of the spec, and a random part.

A connection is listed under its listener's name, even after a reload has replaced that, but with other flags.
"""
LINE_BYTES_MAX = 8 * FILE_SIZE_MAX
QUERY_SECONDS = 15.0
REMINDER_HOURS = 24
"""The interval at which the log repeats that a certificate expires."""
MACOS_OPEN_MAX = 10240
CREDENTIALS = struct.Struct("iII")


def _keys(source: str) -> tuple[str, ...]:
    """Return digests of a spec's path as it is named and as it resolves now. Two names match if they share a key."""
    paths = (source, source) if source.startswith(SCHEME) else (os.path.abspath(source), os.path.realpath(source))
    return tuple(hashlib.sha256(os.fsencode(path)).hexdigest()[:20] for path in paths)


def _abstract_socket(attach: Callable[[socket.socket, bytes], None], name: bytes) -> socket.socket:
    """Return a socket that is bound or connected to a name. uvloop does not take abstract addresses itself."""
    with ExitStack() as on_error:
        made = on_error.enter_context(socket.socket(socket.AF_UNIX, socket.SOCK_STREAM | socket.SOCK_NONBLOCK))
        attach(made, b"\0" + name)
        on_error.pop_all()
    return made


def _peer_uid(writer: asyncio.StreamWriter) -> int:
    packed = writer.get_extra_info("socket").getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, CREDENTIALS.size)
    return int(CREDENTIALS.unpack(packed)[1])


async def _send(writer: asyncio.StreamWriter, **message: object) -> None:
    if writer.is_closing():  # uvloop would raise RuntimeError
        raise OSError(errno.EPIPE, os.strerror(errno.EPIPE))
    writer.write(json.dumps({"protocol": PROTOCOL, **message}).encode() + b"\n")
    await writer.drain()


def _is_trusted(uid: int) -> bool:
    return uid in (0, os.geteuid())


# --- the running process ----------------------------------------------------------------------------------------------


def raise_descriptor_limit() -> None:
    """Raise the soft limit to the hard one. Shells and systemd keep it at 1,024 for programs that use select(2)."""
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    wanted = max(soft, MACOS_OPEN_MAX) if hard == resource.RLIM_INFINITY else hard  # macOS may refuse "unlimited"
    try:
        resource.setrlimit(resource.RLIMIT_NOFILE, (wanted, hard))
    except (OSError, ValueError) as error:
        log.warning("cannot raise the limit on open files to %d: %s", wanted, error)


def reloads_on_hangup() -> bool:
    """Return whether SIGHUP means "reload". With a controlling terminal it means that the terminal is gone."""
    if host.IS_WINDOWS:
        return False
    try:
        os.close(os.open("/dev/tty", os.O_RDONLY | os.O_NOCTTY | os.O_NONBLOCK))
    except OSError:
        return signal.getsignal(signal.SIGHUP) is not signal.SIG_IGN  # as under nohup
    return False


def ignore_hangups() -> None:
    message = "SIGHUP is ignored: this process does not run its volume now"
    asyncio.get_running_loop().add_signal_handler(signal.SIGHUP, log.warning, message)


@asynccontextmanager
async def accepting_reloads(graph: Graph, role: str = "process") -> AsyncIterator[None]:
    """Reload a running graph on request and on SIGHUP, if its spec can be read again. Log expiring certificates.

    `role` is what `volgraph top` calls this process.
    """
    graph.tasks.start_daemon(log_expiry(graph))
    if graph.origin is None or not graph.origin.source:
        yield
        return
    reloader, on_hangup = Reloader(graph, role), reloads_on_hangup()
    await reloader.listen()
    await reloader.log_edit()
    if on_hangup:
        asyncio.get_running_loop().add_signal_handler(signal.SIGHUP, lambda: graph.tasks.start(reloader.reload()))
    try:
        yield
    finally:
        reloader.close()
        reloader.end_profiles()
        if on_hangup:
            ignore_hangups()


async def log_expiry(graph: Graph) -> None:
    """Warn of each loaded certificate within an hour after it begins to expire or has expired, and then daily."""
    while True:
        logged = set[Problem]()
        for _ in range(REMINDER_HOURS):
            for problem in expiring_secrets(graph.top):
                if problem not in logged:
                    logged.add(problem)
                    warn_lines(log, lines(problem, spec=spec_words(graph)))
            await graph.seams.clock.sleep(3600)


class Reloader:
    """Serves the reload socket of one graph."""

    def __init__(self, graph: Graph, role: str) -> None:
        self._graph, self._role = graph, role
        self._watchers: set[asyncio.StreamWriter] = set()
        self._server: asyncio.Server | ExitStack | None = None

    @property
    def _origin(self) -> Origin:
        assert self._graph.origin is not None
        return self._graph.origin

    async def listen(self) -> None:
        name = "-".join((PREFIX, str(os.getpid()), *_keys(self._origin.source), secrets.token_hex(4)))
        server: asyncio.Server | ExitStack
        if host.IS_LINUX:
            bound = _abstract_socket(socket.socket.bind, name.encode())
            server = await asyncio.start_unix_server(self._serve, sock=bound)
        else:
            try:
                server = await loopback.listen(name, self._serve)
            except OSError as error:
                log.warning("volgraph reload and volgraph top may not find this process: %s", error)
                return
        self.close()
        self._server = server

    def close(self) -> None:
        if self._server is not None:
            self._server.close()
            self._server = None

    async def _serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with closing(writer), best_effort(log), suppress(ValueError, LookupError, TypeError, RecursionError):
            if not host.IS_LINUX or _is_trusted(_peer_uid(writer)):  # `loopback` admits only this user
                with anyio.fail_after(QUERY_SECONDS):
                    request = json.loads(await reader.readline())
                if protocol_of(request) != PROTOCOL:
                    await _send(writer)  # the client reports the mismatch
                elif request["request"] == "profile":
                    await self._serve_profile(reader, writer)
                else:
                    await _send(writer, answer=await self._reply(request))

    async def _serve_profile(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self._watchers.add(writer)
        try:
            with Profile(self._graph) as profile:
                while self._server is not None:
                    traffic = Traffic.of(self._graph, profile.snapshot())
                    await _send(writer, answer={"role": self._role, "traffic": traffic.to_json()})
                    if not await reader.readline():
                        break
        finally:
            self._watchers.remove(writer)

    def end_profiles(self) -> None:
        for writer in self._watchers:
            writer.transport.abort()

    async def _reply(self, request: Mapping[str, Any]) -> Any:
        graph, origin = self._graph, self._origin
        if request["request"] == "spec":
            return {"text": origin.spec.to_vol(), "folder": origin.spec.folder, "top": exported_volume(graph.top).name}
        if request["request"] == "expiry":
            return [problem_as_json(each) for each in expiring_secrets(graph.top)]
        name = str(request["name"])
        words = SpecWords(name, () if request["is_mount"] else tuple(graph.options.spec_options))
        if request["request"] == "reload":
            outcome = await self.reload(words, request.get("anyway") is True)
            if outcome["reloaded"]:
                findings = list[Problem]()
                if (tree := await checked(graph.top, "check the volume", self._status, findings)) is not None:
                    findings += judge(tree, words).findings
                # Every start briefly looks for heals, and the reload has warned of its certificates.
                warned = {each.message for each in expiring_secrets(graph.top)}
                news = [each for each in findings if each.code != Code.HEALING and each.message not in warned]
                outcome["lines"] += lines(*news, spec=words)
            return outcome
        return await self._health(words, request["options"])

    async def _health(self, words: SpecWords, options: object) -> dict[str, Any] | None:
        """Reply to `health_from_runner`."""
        graph = self._graph
        has_same_options = options == list(graph.options.spec_options)
        problems = expiring_secrets(graph.top) if has_same_options else []
        if (has_same_options or not options) and (edit := await self._edit(words.name)) is not None:
            problems.append(edit)
        if problems:
            tree = await self._status()
            return judge(with_problems(tree, dict.fromkeys((*tree.problems, *problems))), words).as_json()
        if has_same_options and graph.top.state is State.DOWN:
            tree = await self._status()
            if any(node.has(Code.BLANK) or node.has(Code.REPLACED) for node in nodes_of(tree)):
                return judge(tree, words).as_json()
        return None

    async def _status(self) -> NodeStatus:
        await self._graph.heard_from_top(QUERY_SECONDS)  # a keeper may have only just started
        async with self._graph.stable():
            return await admin_of(self._graph).status()

    async def reload(self, words: SpecWords | None = None, anyway: bool = False) -> dict[str, Any]:
        """Apply the spec's file, and log the outcome. Return it as the reply to a request."""
        source = self._origin.source
        words = words or SpecWords(source)
        warnings = list[str]()

        def warn(text: str) -> None:
            warnings.append(f"warning: {text}")

        try:
            changed = await self._graph.reconfigure(await self._origin.read(source), anyway=anyway, warn=warn)
        except Exception as error:
            why = _explained(error, words)
            is_bug = not isinstance(error, OSError | SpecError)
            warn_lines(
                log, [f"{source} is refused, and the old spec stays in use, with its secrets:", *why], exc_info=is_bug
            )
            return {"reloaded": False, "refused": True, "lines": [*why, *warnings]}
        reread = [f"reread {path}" for path in await self._secret_paths()]
        log.warning("%s is reloaded" if changed else "%s is unchanged", source)
        if self._server is not None:
            await self.listen()  # a symlink may lead to another file now
        return {"reloaded": changed, "refused": False, "lines": [*reread, *warnings]}

    async def _secret_paths(self) -> list[str]:
        graph = self._graph
        if find(graph.top, Attached) is not None:  # the owner of the bricks has the nodes
            with best_effort(log), suppress(SpecError):
                graph = await graph.seams.blocking.run(self._origin.link, self._origin.spec, None)
        return paths_of(all_secrets(graph.top))

    async def log_edit(self) -> None:
        """Warn if the spec's file has changed since it was read, as while a keeper waited for the bricks."""
        if (problem := await self._edit(self._origin.source)) is not None:
            warn_lines(log, lines(problem))

    async def _edit(self, name: str) -> Problem | None:
        """Return the problem to report if the spec's file differs from the running spec."""
        source, pid = self._origin.source, os.getpid()
        if source.startswith(SCHEME):
            return None
        try:
            if self._origin.has(await self._origin.read(source)):
                return None
            fact = f"the spec {source} differs from the one that pid {pid} runs"
            remedy = Remedy("to apply it", ("volgraph", "reload", name))
        except OSError, SpecError:
            fact = f"the spec {source} is missing or invalid; pid {pid} runs an earlier version"
            remedy = Remedy("to see why", ("volgraph", "check", source))
        return Problem("spec-edited", self._graph.top.name, fact, (remedy,), Impact.NOTICE)


def _explained(error: Exception, words: SpecWords) -> list[str]:
    """Return the lines that describe why a spec was refused, with hints."""
    if not isinstance(error, OSError):
        return (str(error) or repr(error)).splitlines()
    fact = ": ".join(str(part) for part in (error.filename, error.strerror or error) if part)
    fact += "".join(f" ({note})" for note in other_notes(error))
    return list(lines(Problem("spec-refused", "", fact, tuple(remedies_of(error))), spec=words))


# --- other processes --------------------------------------------------------------------------------------------------


@frozen
class Runner:
    """A process that runs a spec and accepts reloads."""

    pid: int
    address: bytes
    name: str
    """The spec or mount point by which it was found."""
    is_mount: bool

    async def ask(self, request: str, options: Sequence[str] = (), anyway: bool = False) -> Any:
        """Send a request and return the reply. Raise EACCES, EPROTO, EPROTONOSUPPORT or a connection error."""
        async with self.connected(request, options, anyway) as ask:
            return await ask()

    @asynccontextmanager
    async def connected(
        self, request: str, options: Sequence[str] = (), anyway: bool = False
    ) -> AsyncIterator[Callable[[], Awaitable[Any]]]:
        """Connect, and yield a function that sends the request and returns the reply.

        Root may reload or profile any user's process, but takes a spec or a status only from its own.
        """
        if is_stopped(self.pid):
            raise refusal(errno.ETIMEDOUT, f"pid {self.pid} does not reply", Remedy(why_unresponsive(self.pid)))
        if host.IS_LINUX:
            connection = _abstract_socket(socket.socket.connect, self.address)
            reader, writer = await asyncio.open_unix_connection(sock=connection, limit=LINE_BYTES_MAX)
        else:
            reader, writer = await loopback.connect(self.address, LINE_BYTES_MAX)
        with closing(writer):
            is_foreign = host.IS_LINUX and _peer_uid(writer) != os.geteuid()
            if is_foreign and (os.geteuid() or request not in ("reload", "profile")):
                raise refusal(
                    errno.EACCES, f"another user runs pid {self.pid}", Remedy("run this command as that user")
                )
            message = {"request": request, "name": self.name, "is_mount": self.is_mount, "options": options}
            yield lambda: self._exchange(reader, writer, **message, anyway=anyway)

    async def _exchange(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter, **message: object) -> Any:
        try:
            with suppress(ConnectionError):
                await _send(writer, **message)
                if line := await reader.readline():
                    reply = json.loads(line)
                    require_same_protocol(PROTOCOL, protocol_of(reply), f"pid {self.pid}")
                    return reply["answer"]
        except ValueError, KeyError, RecursionError:
            raise refusal(errno.EPROTO, f"pid {self.pid} sent a malformed reply") from None
        raise refusal(errno.EPROTO, f"pid {self.pid} has exited, or closed the connection")


def _listeners() -> list[tuple[bytes, ...]]:
    """Return the address, the pid and the keys of each reload socket."""
    if not host.IS_LINUX:
        return [(address, *map(str.encode, name.groups())) for name, address in loopback.listeners(NAME_PATTERN)]
    with open("/proc/net/unix", "rb") as table:
        return sorted(set(NAME.findall(table.read())))


def runners_of(name: str) -> list[Runner]:
    """Return the process that serves a mount point, or all processes that run a spec."""
    point = None if name.startswith(SCHEME) else mounted_at(real_path(name))
    pids = servers(point) if point is not None and point.type == TYPE else None
    keys = set() if pids is not None else {key.encode() for key in _keys(os.path.expanduser(name))}
    return [
        Runner(int(pid), address, name, pids is not None)
        for address, pid, *its_keys in _listeners()
        if int(pid) in (pids or ()) or keys.intersection(its_keys)
    ]


async def running_spec(directory: str) -> Spec | None:
    """Return the spec that the mount at a directory runs, or None if no `volgraph mount` serves it."""
    for runner in runners_of(directory):
        reply = await runner.ask("spec")
        spec = parse(reply["text"].encode(errors="surrogateescape"), directory)
        spec.folder, spec.top = reply["folder"], reply["top"]
        return spec
    return None


async def expiry_in_runners(name: str) -> list[tuple[int, Problem]]:
    """Return the expiring certificates that this user's processes have loaded for a spec, each with the pid."""
    found = []
    for runner in runners_of(name):
        with best_effort(log), anyio.move_on_after(QUERY_SECONDS):
            if isinstance(reply := await runner.ask("expiry"), list):
                found += [(runner.pid, problem_from_json(each)) for each in reply]
    return found


async def health_from_runner(name: str, options: Sequence[str] = ()) -> Health | None:
    """Return the health as seen by a process that opening the spec may not reach, or None if there is none.

    Its spec file has been edited, or it has loaded a certificate that expires, or it is down because a disk was
    swapped, along with its control socket.
    `options`, such as `--set`, select among processes that use one file for different volumes.
    """
    for runner in runners_of(name):
        with best_effort(log), anyio.move_on_after(QUERY_SECONDS):  # the caller then queries the volume itself
            if (reply := await runner.ask("health", options)) is not None:
                return Health.from_json(reply)
    return None
