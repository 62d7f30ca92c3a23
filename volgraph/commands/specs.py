"""Reading, linking and opening the specs that a command line names."""

from __future__ import annotations

import argparse
import os
import re
import sys
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import AsyncExitStack, asynccontextmanager

from volgraph.graph import Graph, Translator, all_that_is_wrong, load_class
from volgraph.volspec import Spec, SpecError, load, parse
from volgraph.volspec.source import FILE_SIZE_MAX

from ..fetching import SCHEME, fetched, fetched_when_started
from ..opening import YAML, graph_of, volume_on
from ..shell_words import quoted
from ..volume import Volume
from .arguments import WAIT_SECONDS, Usage, is_same_spec


def params(args: argparse.Namespace) -> dict[str, str]:
    """Return the values given with --set, by name."""
    pairs = [text.partition("=") for text in args.params]
    for name, equals, value in pairs:
        if not name or not equals:
            shown = re.sub(r"(\W).+", r"\1...", name + equals + value, flags=re.DOTALL)  # the rest may be a password
            raise Usage(f"--set {shown}: write NAME=VALUE")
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
            raise Usage(f"--plugin {text}: {error}") from error
        found[name if equals else type_name(cls)] = cls
    return found


def type_name(cls: type[Translator]) -> str:
    """Return a plugin's `type_name`, or derive one from its class: `UpperCase` becomes `features/upper-case`."""
    kebab = re.sub(r"(?<=[a-z0-9])(?=[A-Z])", "-", cls.__name__).lower()
    return cls.declared_type or f"features/{kebab}"


def patient(args: argparse.Namespace) -> bool:
    """Return whether --wait was given."""
    return getattr(args, "patient", False)


async def read(args: argparse.Namespace, spec: str) -> Spec:
    """Load a spec from a file, or fetch it from a server."""
    if spec.startswith(SCHEME):
        wait = getattr(args, "wait", WAIT_SECONDS)
        fetch = fetched_when_started if patient(args) else fetched
        return await fetch(spec, wait, params(args), plugins(args), args.dialect)
    return load(spec, params=params(args), dialect=args.dialect)


async def linked(args: argparse.Namespace, spec: str, serve: bool = False) -> Graph:
    """Return a spec's graph, not started. Unless `serve`, it binds no port and its top is the exported volume."""
    source = await read(args, spec) if spec.startswith(SCHEME) else spec
    try:
        graph = graph_of(source, args.top, params(args), plugins(args), args.dialect, serve=serve)
    except IsADirectoryError as error:
        from ..mounting.mount_points import TYPE, mounted_at, real_path

        point = mounted_at(real_path(spec))
        if point is not None and point.type == TYPE:
            error.strerror = f"a volume is mounted here. Name its spec, {quoted(point.source)}"
        raise
    graph.patient = patient(args)
    return graph


def from_stdin(args: argparse.Namespace) -> Graph:
    """Return the graph of the spec on stdin, not started. Relative paths resolve against the current directory."""
    text = sys.stdin.buffer.read(FILE_SIZE_MAX + 1)
    if not text.strip():
        raise Usage("-: there is nothing on stdin: write `volgraph ... - <SPEC`, or name the file")
    types, is_yaml = plugins(args), YAML.search(text.decode(errors="replace"))
    try:
        spec = parse(text, "<stdin>", args.dialect, params(args), "yaml" if is_yaml else "vol")
    except SpecError as error:
        raise all_that_is_wrong(error, types) from None
    spec.folder = os.getcwd()
    return graph_of(spec, args.top, types=types, serve=False)


def one_volume(graph: Graph, spec: str) -> Graph:
    """Return the graph, or raise `Usage` if its top is a server with several independent exports."""
    if graph.top.listens:
        names = ", ".join(child.name for child in graph.top.children)
        raise Usage(f"{spec}: {graph.top.name} exports several volumes: name one with --top: {names}")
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
