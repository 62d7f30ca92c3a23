"""check, show, explain: inspect specs and translator types without opening a volume."""

import argparse
import inspect
import sys
import textwrap
from collections.abc import Iterator
from typing import Any, NamedTuple

from volgraph.graph import Graph, Option, Translator, Types, host, options_of
from volgraph.graph.admin import LocalDisk, find_all
from volgraph.graph.graph import written_nodes
from volgraph.graph.linking import render
from volgraph.graph.linking.redaction import secret_options
from volgraph.graph.linking.secret_files import all_secrets
from volgraph.graph.options import nearest
from volgraph.graph.status import Remedy, one_line
from volgraph.graph.status.text import advice, counted, remedies_of
from volgraph.volspec import Spec, SpecError

from ..vfs.bricks import bricks_of, overlaps
from .common import (
    UsageError,
    add_command,
    add_plugin_option,
    add_spec_options,
    complain,
    linked,
    plugins,
    read,
    run,
    strokes,
    table,
)
from .pages import default_of, facts_of, page, summary_of
lazy from ..daemon.reloads import expiry_in_runners
lazy from ..spec_checks import check_servers, nesting_warnings, spec_warnings
lazy from .stored_mode import stored_obstacles, stored_warnings
lazy from .tolerance import Stored, tolerance

FORMATS = ("tree", "mermaid", "dot", "json", "vol", "yaml")
SPEC_HELP = "a spec file, or gluster://HOST[:PORT]/ID"
HAS_PASSWORD = "this spec contains a password: make it readable only by you (chmod 600 FILE)"


def register(commands: Any) -> None:
    check_parser = add_command(
        commands,
        "check",
        "Each error is printed with file, line and column, and a hint. Bricks that overlap, or are on a file system"
        " that cannot hold one, are errors too. The exit status is 1 if there are errors; warnings do not count."
        " For a stack with a mirror, the command also prints which failures it outlives. To include what is behind"
        " its servers, name their specs too.",
    )
    check_parser.add_argument("specs", nargs="+", metavar="SPEC", help=SPEC_HELP)
    check_parser.set_defaults(run=lambda args: run(check, args))
    show_parser = add_command(commands, "show")
    show_parser.add_argument("spec", metavar="SPEC", help=SPEC_HELP)
    show_parser.add_argument(
        "--format", choices=FORMATS, default="tree", help="output format (default tree); vol and yaml are valid specs"
    )
    show_parser.set_defaults(run=lambda args: run(show, args))
    explain_parser = add_command(commands, "explain")
    explain_parser.add_argument(
        "type", nargs="?", metavar="TYPE", help="a type, such as storage/posix or posix; omit it to list all types"
    )
    add_plugin_option(explain_parser)
    explain_parser.add_argument(
        "--format", choices=("text", "markdown"), default="text", help="output format (default text)"
    )
    explain_parser.set_defaults(run=explain)
    for parser in (check_parser, show_parser):
        add_spec_options(parser, waits=False)


async def check(args: argparse.Namespace) -> int:
    status, graphs, stored = 0, dict[str, Graph](), dict[str, Stored]()
    for spec in args.specs:
        try:
            graph = graphs[spec] = await linked(args, spec, serve=True)
            server_warnings = await check_servers(graph)
        except SpecError as error:
            print(error, file=sys.stderr)
            status = 1
            continue
        except OSError as error:
            complain(error)
            status = 1
            continue
        stored[spec] = await stored_obstacles(graph)
        warnings = [*await spec_warnings(graph, spec), *server_warnings, *stored_warnings(graph, stored[spec], spec)]
        for warning in (*warnings, *await _outdated_certificates(graph, spec)):
            print(f"{spec}: warning: {warning}", file=sys.stderr)
        if unusable := list(_unusable_bricks(graph)):
            print(_located(await read(args, spec), unusable), file=sys.stderr)
            status = 1
            del stored[spec]
            continue
        if bricks_of(graph) and not host.IS_LINUX:
            print(f"{spec}: warning: its local bricks require Linux; check their directories there", file=sys.stderr)
        print(f"{spec}: ok, {counted(len(written_nodes(graph.top)), 'volume')}, top {graph.top.name}")
    for spec, graph in graphs.items():
        others = [other for other in graphs.values() if other is not graph]
        for warning in nesting_warnings(graph, others, spec):
            print(f"{spec}: warning: {warning}", file=sys.stderr)
        if spec in stored:
            for line in tolerance(graph, others, stored[spec]):
                print(f"{spec}: {line}")
    return status


async def _outdated_certificates(graph: Graph, spec: str) -> list[str]:
    """Return a warning for each expiring certificate that a running process has, and the files no longer do."""
    if not (secrets := [each for each in all_secrets(graph.top) if each.rotates]):
        return []
    now, reload = graph.seams.clock.time_ns() / 1e9, Remedy("to load the new one", ("volgraph", "reload", spec))
    on_disk = {problem for secret in secrets for problem in secret.expiry_on_disk(now)}
    outdated = [(pid, problem) for pid, problem in await expiry_in_runners(spec) if problem not in on_disk]
    return [one_line(f"as loaded by pid {pid}, {problem.message}", [reload]) for pid, problem in outdated]


class UnusableBrick(NamedTuple):
    name: str
    fact: str
    """What is wrong with its directory, as the predicate of a sentence."""
    hint: str


def _unusable_bricks(graph: Graph) -> Iterator[UnusableBrick]:
    for brick, how, other in overlaps(bricks_of(graph)):
        yield UnusableBrick(
            brick, f"{how} that of brick '{other}'", "give each brick its own directory, outside the others"
        )
    for node, disk in find_all(graph.nodes, LocalDisk).items():
        try:
            disk.check_file_system()
        except OSError as error:
            hint = "; ".join(map(advice, remedies_of(error)))
            yield UnusableBrick(node.name, f"is unsuitable: {error.strerror}", hint)


def _located(spec: Spec, bricks: list[UnusableBrick]) -> SpecError:
    """Report each brick at its `directory` option."""
    problems = []
    for name, fact, hint in bricks:
        volume = spec.volumes[name]
        word = next((option.value for option in volume.options if option.key.text == "directory"), volume.name)
        problems.append(spec.problem(f"the directory {word} {fact}", word.position, name, hint))
    return SpecError(problems)


async def show(args: argparse.Namespace) -> int:
    if args.format in ("vol", "yaml"):
        spec = await read(args, args.spec)
        print(spec.to_vol() if args.format == "vol" else spec.to_yaml(), end="")
        if any(secret_options(spec, Types(plugins(args)))):
            print(f"{args.spec}: warning: {HAS_PASSWORD}", file=sys.stderr)
        return 0
    top = (await linked(args, args.spec, serve=True)).top
    match args.format:
        case "tree":
            print(render.tree(top, strokes=strokes()))
        case "mermaid":
            print(render.mermaid(top))
        case "dot":
            print(render.dot(top))
        case _:
            print(render.as_json(top))
    return 0


def explain(args: argparse.Namespace) -> int:
    types = Types(plugins(args))
    if args.type is None:
        if args.format == "markdown":
            raise UsageError("explain --format markdown describes one type", "name it, such as storage/posix")
        table(("TYPE", "WHAT IT DOES"), [(name, _summary(types, name)) for name in types])
        return 0
    name = _full_name(args.type, types)
    try:
        cls = types[name]
    except ValueError as error:
        raise UsageError(str(error)) from error
    if args.format == "markdown":
        print(page(name, [name], cls), end="")
    else:
        _explain(name, cls)
    return 0


def _full_name(asked: str, types: Types) -> str:
    """Resolve a type's full name or its last component, such as `afr` for `cluster/afr`."""
    if asked in types:
        return asked
    ending = [name for name in types if name.rpartition("/")[2] == asked]
    if len(ending) == 1:
        return ending[0]
    if ending:
        raise UsageError(f"several types are called {asked}", f"write {' or '.join(ending)}")
    close = nearest(asked, [*types, *(name.rpartition("/")[2] for name in types)])
    hint = f"did you mean '{close}'?" if close else "`volgraph explain` lists all types"
    raise UsageError(f"unknown type '{asked}'", hint)


def _summary(types: Types, name: str) -> str:
    try:
        return summary_of(types[name])
    except ValueError as error:  # a broken plugin must not hide the other types
        return f"({error})"


def _explain(name: str, cls: type[Translator]) -> None:
    print(f"{name}  ({cls.__module__}:{cls.__qualname__})\n")
    print(inspect.getdoc(cls) or "No description.", end="\n\n")
    for title, text in (*facts_of(cls), ("ignores", ", ".join(sorted(cls.ignored_options)))):
        if text:
            print(_wrapped(title, text))
    declared = options_of(cls)
    if declared:
        print()
        table(("OPTION", "PYTHON KEYWORD", "TYPE", "DEFAULT", "MEANING"), [_row(option) for option in declared])


def _wrapped(title: str, text: str) -> str:
    first, rest = f"{title:12}", " " * 12
    return textwrap.fill(text, 110, initial_indent=first, subsequent_indent=rest, break_on_hyphens=False)


def _row(option: Option) -> tuple[str, ...]:
    also = f" (also {', '.join(option.aliases)})" if option.aliases else ""
    return option.key, option.field, option.type.name, default_of(option), option.help + also
