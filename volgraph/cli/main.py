"""The command line: `volgraph COMMAND ...`.

The exit status is 0 on success, 1 after an error, 2 for an invalid command line, and 128 + N if signal N stopped the
command.
"""

# All but the smallest imports are lazy, so that they run inside `main`, where Ctrl-C exits quietly.
import os
import sys
from collections.abc import Sequence
from importlib import import_module
from typing import Any
lazy import argparse

lazy from volgraph.graph.plugins.reply_checks import InvalidReply
lazy from volgraph.graph.status.text import UNNAMED, windows_unescaped
lazy from volgraph.volspec import SpecError
lazy from volgraph.volspec.problem import printable

lazy from ..daemon.events import logging_to_stderr
lazy from . import COMMAND_ALIASES, COMMANDS, startup
lazy from .common import EndedBySignal, UsageError, complain, report
lazy from .parser import CommandParser, MainParser, close_to

INTERRUPTED = 130
"""128 + SIGINT"""
ABOUT = "Replicate, pool, serve and heal directories, as described by a volume spec."
EPILOG = (
    "SPEC is the path of a spec file, or gluster://HOST[:PORT]/ID to fetch one from a server."
    " SPEC:/path is a path inside its volume. Run `volgraph COMMAND --help` for a command's options,"
    " or `volgraph demo` for a tour."
)


def main(argv: Sequence[str] | None = None) -> int:
    """Run one command and return the exit status."""
    try:
        return _run(argv)
    except KeyboardInterrupt:
        return INTERRUPTED


def _run(argv: Sequence[str] | None) -> int:
    if argv is None:
        startup.pause()
    startup.open_streams()
    words = list(sys.argv[1:] if argv is None else argv)
    if startup.IS_WINDOWS and any("<U+" in word for word in words):
        words = [*map(windows_unescaped, words)]
    if words[:1] == ["help"]:
        words = [*words[1:2], "--help"]
    try:
        args = _parse(words)
    except SystemExit as stop:
        return stop.code if isinstance(stop.code, int) else 2
    try:
        code = _run_with_log(args) if getattr(args, "log_level", None) else args.run(args)
        sys.stdout.flush()
    except Exception as error:
        return _failed(error, args)
    return int(code or 0)


def _run_with_log(args: argparse.Namespace) -> Any:
    with logging_to_stderr(args.log_level, may_block=not args.is_service):
        return args.run(args)


def _parse(words: Sequence[str]) -> argparse.Namespace:
    """Parse a command line. Import only the requested command's module, since importing all takes 0.2 s."""
    parser = MainParser(prog="volgraph", description=ABOUT, epilog=EPILOG)
    commands = parser.add_subparsers(metavar="COMMAND", required=True, prog="volgraph", parser_class=CommandParser)
    name = COMMAND_ALIASES.get(words[0], words[0]) if words else ""
    if name in COMMANDS:
        import_module(f"{__package__}.{COMMANDS[name].module}").register(commands)
        return commands.choices[name].parse_command(words[1:])
    if name.startswith("-"):
        parser.require_option(name)
    elif words:
        parser.error(f"unknown command '{name}'{close_to(name, (*COMMANDS, *COMMAND_ALIASES, '--version'))}")
    return parser.parse_args(words)


def _failed(error: Exception, args: argparse.Namespace) -> int:
    """Print an error that the user can fix, and return the exit status. Any other error is a bug, and is raised."""
    if isinstance(error, EndedBySignal):
        return 128 + int(error.args[0])
    if isinstance(error, UsageError):
        report(str(error), error.remedies)
        return 2
    if isinstance(error, SpecError):
        print(error, file=sys.stderr)
        return 1
    if isinstance(error, InvalidReply):  # its traceback would show only the reply's consumer
        print(f"volgraph: {printable(str(error))}", file=sys.stderr)
        return 1
    if not isinstance(error, OSError):
        raise error
    if isinstance(error, BrokenPipeError) and error.filename is None:
        # The reader of our output has exited. Redirect stdout, or Python would raise again on its final flush.
        with open(os.devnull, "wb") as nowhere:
            os.dup2(nowhere.fileno(), 1)
        return 1
    complain(error, getattr(args, "opened", UNNAMED))
    return 1
