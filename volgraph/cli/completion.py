"""completion: print a completion script for bash or zsh, generated from the parsers of all commands."""

from __future__ import annotations

import argparse
import re
import shlex
from collections.abc import Iterator, Mapping
from importlib import import_module
from typing import Any

from . import COMMAND_ALIASES, COMMANDS
from .common import add_command
from .parser import CommandParser

Parsers = Mapping[str, argparse.ArgumentParser]
"""Parsers by command name or alias."""

PATH_METAVAR = re.compile(r"SPEC|DIR|FILE|PATH|FROM|TO|MEMBER|COMMAND")
"""Matches the placeholders of the values that may be local paths."""


def register(commands: Any) -> None:
    parser = add_command(
        commands,
        "completion",
        'To use it, add `eval "$(volgraph completion bash)"` to ~/.bashrc, or `eval "$(volgraph completion zsh)"` to'
        " ~/.zshrc after compinit.",
    )
    parser.add_argument("shell", choices=("bash", "zsh"), help="the shell")
    parser.set_defaults(run=completion)


def completion(args: argparse.Namespace) -> None:
    print(*(_bash if args.shell == "bash" else _zsh)(parsers()), sep="\n")


def parsers() -> Parsers:
    """Build the parsers of all commands, in the order of `COMMANDS`, followed by the aliases."""
    commands = argparse.ArgumentParser(prog="volgraph").add_subparsers(parser_class=CommandParser)
    for module in dict.fromkeys(command.module for command in COMMANDS.values()):
        import_module(f"{__package__}.{module}").register(commands)
    return {name: commands.choices[name] for name in (*COMMANDS, *COMMAND_ALIASES)}


def _actions(parser: argparse.ArgumentParser) -> list[argparse.Action]:
    return [action for action in parser._actions if action.help != argparse.SUPPRESS]


def _choices(action: argparse.Action) -> str:
    return " ".join(map(str, action.choices or ()))


def _takes_path(action: argparse.Action) -> bool:
    return not action.choices and PATH_METAVAR.match(str(action.metavar or "")) is not None


# --- bash -------------------------------------------------------------------------------------------------------------

BASH = """\
_volgraph() {
    local word=$2 previous=$3 command=${COMP_WORDS[1]} options= words= paths=
    # bash splits --option=value into three words.
    [[ $previous == = ]] && previous=${COMP_WORDS[COMP_CWORD - 2]}
    ((COMP_CWORD == 1)) && command=
    case $command in
%s
    esac
    [[ $word == -* ]] && words=$options paths=
    COMPREPLY=($(compgen -W "$words" -- "$word"))
    [[ $paths ]] && compopt -o default
    return 0
}
complete -F _volgraph volgraph"""


def _bash(commands: Parsers) -> Iterator[str]:
    cases = [f"'' | help) options='--help --version' words={shlex.quote(' '.join(commands))} ;;"]
    for name, parser in commands.items():
        actions = _actions(parser)
        options = " ".join(option for action in actions for option in action.option_strings)
        cases += [f"{name})", f"    options={shlex.quote(options)}", "    case $previous in"]
        for action in actions:
            if action.option_strings and action.nargs != 0:
                value = "paths=1" if _takes_path(action) else f"words={shlex.quote(_choices(action))}"
                cases.append(f"    {' | '.join(action.option_strings)}) {value} ;;")
            elif action.choices:  # a positional argument, such as the action of `trash`
                cases.append(f"    {name}) words={shlex.quote(_choices(action))} ;;")
        cases += ["    *) paths=1 ;;", "    esac ;;"]
    yield BASH % "\n".join(f"    {line}" for line in cases)


# --- zsh --------------------------------------------------------------------------------------------------------------

ZSH = """\
#compdef volgraph
_volgraph() {
    local -a subcommands=(
%s
    )
    if ((CURRENT == 2)) || [[ $words[2] == help ]]; then
        if [[ $PREFIX == -* ]]; then compadd -- --help --version; else _describe command subcommands; fi
        return
    fi
    shift words
    ((CURRENT--))
    case $words[1] in
%s
    esac
}
# The script works both as a file named _volgraph in $fpath, and through eval.
if [[ $funcstack[1] == _volgraph ]]; then _volgraph "$@"; else compdef _volgraph volgraph; fi"""


def _zsh(commands: Parsers) -> Iterator[str]:
    summaries = [shlex.quote(f"{name}:{COMMANDS[name].help}" if name in COMMANDS else name) for name in commands]
    cases = []
    for name, parser in commands.items():
        specs = [spec for action in _actions(parser) for spec in _zsh_specs(action)]
        cases.append(" \\\n        ".join([f"    {name}) _arguments -S", *map(shlex.quote, specs)]) + " ;;")
    yield ZSH % ("\n".join(f"        {each}" for each in summaries), "\n".join(cases))


def _zsh_specs(action: argparse.Action) -> Iterator[str]:
    """Yield the specifications of one argument for `_arguments`."""
    values = f"({_choices(action)})" if action.choices else "_files" if _takes_path(action) else " "
    value = f":{_zsh_text(str(action.metavar or action.dest))}:{values}"
    if not action.option_strings:
        yield "*" * (action.nargs in ("*", "+")) + value
    for option in action.option_strings:
        about = f"[{_zsh_text(action.help or '')}]"
        yield f"*{option}{about}" if action.nargs == 0 else f"*{option}{'=' if option[1] == '-' else '+'}{about}{value}"


def _zsh_text(text: str) -> str:
    return re.sub(r"[\\\[\]:]", r"\\\g<0>", text)
