"""Options may stand before, between and after the arguments of every command."""

import argparse
from pathlib import Path

import pytest

from volgraph.cli import COMMANDS
from volgraph.cli.completion import parsers
from volgraph.cli.main import _parse, main

PARSERS = parsers()


def parsed(words):
    return {name: value for name, value in vars(_parse(words)).items() if name != "run"}


def arguments_of(parser):
    """Return a word for each positional argument, and three for a repeated one."""
    words = []
    for action in parser._actions:
        if not action.option_strings:
            count = 3 if action.nargs in (argparse.ONE_OR_MORE, argparse.ZERO_OR_MORE) else 1
            words += [next(iter(action.choices or [f"{action.dest}{number}"])) for number in range(count)]
    return words


def options_of(parser):
    """Yield the words of each flag, and of each option that takes one arbitrary text."""
    for action in parser._actions:
        if action.option_strings and action.nargs == 0 and action.dest != "help":
            yield action.option_strings[:1]
        elif action.option_strings and not (action.nargs or action.type or action.choices or action.dest == "help"):
            yield [action.option_strings[0], "value"]


@pytest.mark.parametrize("name", [name for name in COMMANDS if any(options_of(PARSERS[name]))])
def test_option_has_the_same_meaning_at_every_position(name):
    arguments = arguments_of(PARSERS[name])
    for option in options_of(PARSERS[name]):
        expected = parsed([name, *option, *arguments])
        for position in range(1, len(arguments) + 1):
            assert parsed([name, *arguments[:position], *option, *arguments[position:]]) == expected


@pytest.mark.parametrize(
    ("line", "sources", "is_recursive"),
    [
        ("cp -- -r x to", ["-r", "x"], False),
        ("cp -r -- -x --help to", ["-x", "--help"], True),
        ("cp x -- -r to", ["x", "-r"], False),
        ("cp x -r -- -y to", ["x", "-y"], True),
        ("cp x -r y -- -z to", ["x", "y", "-z"], True),
        ("cp -- -- x to", ["--", "x"], False),
        ("cp x -r y to --", ["x", "y"], True),
        ("cp - -r -1 -.5 to", ["-", "-1", "-.5"], True),
    ],
)
def test_words_with_a_dash_can_be_arguments(line, sources, is_recursive):
    args = _parse(line.split())

    assert (args.sources, args.target, args.r) == (sources, "to", is_recursive)


def test_init_and_cp_take_an_option_between_their_arguments(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    for name in "xy":
        Path(name).write_text(name)

    assert main(["init", "data.vol", "--recommended", "a", "b", "c"]) == 0
    assert main(["cp", "x", "-r", "y", "data.vol:/"]) == 0
    assert [Path(brick, name).read_text() for brick in "abc" for name in "xy"] == ["x", "y"] * 3
