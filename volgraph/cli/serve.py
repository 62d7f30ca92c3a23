"""serve: export the volumes of a spec to other machines."""

import argparse
import os
import textwrap
from typing import Any

from volgraph.graph import Graph
from volgraph.graph.admin import Listening, Remote, find_all
from volgraph.graph.linking.redaction import redacted
from volgraph.graph.logs import get_logger

from ..opening import made_reloadable
from .common import UsageError, add_command, add_spec_options, linked, spec_options_of, stop_requests
from .keep import add_daemon_options, keeping
from .reload import run_service

log = get_logger()

WARNING_CHARS_MAX = 250


def register(commands: Any) -> None:
    parser = add_command(
        commands,
        "serve",
        "The spec must have a volume of type protocol/server.",
    )
    parser.add_argument("spec", metavar="SPEC", help="a spec file, or gluster://HOST[:PORT]/ID")
    add_daemon_options(parser)
    add_spec_options(parser, waits=False)
    parser.set_defaults(run=lambda args: run_service(serve, args))


async def serve(args: argparse.Namespace) -> int:
    """Serve the spec's volumes, and keep its mirrors healthy as `volgraph keep` does."""
    graph = await linked(args, args.spec, serve=True)
    servers = find_all(graph.nodes, Listening)
    if not servers:
        raise UsageError(
            f"{args.spec}: nothing to serve",
            f"add a volume of type protocol/server above {graph.top.name}, or name one with --top",
        )
    if os.path.isfile(args.spec):
        args.spec = os.path.abspath(args.spec)  # commands in the log must work from any directory
        for server in servers.values():
            server.spec_words = (args.spec, *redacted(spec_options_of(args)))
    with stop_requests() as signalled:
        async with keeping(args, made_reloadable(graph)):
            for warning in unlogged_warnings(graph):  # only now, so that they cannot obscure a startup error
                log.warning("%s", _abridged(warning))
            for node, server in servers.items():
                exports = ", ".join(child.name for child in node.children)
                # Write the line and its newline together, or servers that share an output would interleave.
                print(f"serving {exports} on {server.address}\n", end="", flush=True)
            await signalled()
    return 0


def _abridged(warning: str) -> str:
    """A server logs its warnings at every start, so a long explanation is left to `volgraph check`."""
    if len(warning) <= WARNING_CHARS_MAX:
        return warning
    return textwrap.shorten(warning, WARNING_CHARS_MAX // 2, placeholder=" ...") + " (see volgraph check)"


def unlogged_warnings(graph: Graph) -> list[str]:
    """Return the spec's warnings, except those that clients logged when they started."""
    logged = {f"volume {node.name}: {each}" for node in find_all(graph.nodes, Remote) for each in node.warnings()}
    return [warning for warning in graph.warnings if warning not in logged]
