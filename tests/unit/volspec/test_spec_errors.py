"""How spec problems are rendered."""

import pickle

import attrs
import pytest

from volgraph.graph import Translator, all_that_is_wrong, link, option, options
from volgraph.opening import graph_of
from volgraph.volspec import Format, Problem, SpecError, Word, nearest, parse

TEXT = "volume a\n\ttype t\n\toption k\tv w\nend-volume\n"


@attrs.define(eq=False)
class Plain(Translator):
    k: str = option(options.text)


def problems(text: str, filename: str = "mirror.vol") -> list[Problem]:
    with pytest.raises(SpecError) as caught:
        parse(text, filename)
    return all_that_is_wrong(caught.value, {"t": Plain}).problems


def test_problem_renders_line_caret_volume_and_hint() -> None:
    (problem,) = problems(TEXT)

    assert str(problem) == "mirror.vol:3:13: expected `option`, `subvolumes` or `end-volume`, found 'w'"
    assert problem.render() == (
        "mirror.vol:3:13: expected `option`, `subvolumes` or `end-volume`, found 'w'\n"
        "     option k v w\n"
        "                ^\n"
        "  in volume 'a'\n"
        '  hint: a value with blanks must be in quotes: "v w"'
    )
    assert (problem.file, problem.volume, problem.source_line) == ("mirror.vol", "a", "\toption k\tv w")


def test_spec_error_lists_all_problems_and_can_be_pickled() -> None:
    with pytest.raises(ValueError) as caught:
        parse(TEXT.replace("v w", "`v`") + TEXT)

    error = caught.value
    assert isinstance(error, SpecError)
    assert str(error) == "\n".join(problem.render() for problem in error.problems)
    assert len(error.problems) == 3
    copy = pickle.loads(pickle.dumps(error))
    assert copy.problems == error.problems


def test_rendering_replaces_terminal_control_characters() -> None:
    (problem,) = problems("volume a type t \x1b[31m\udcff end-volume", "a\x1b.vol")

    shown = problem.render()

    assert "\x1b" not in shown
    assert shown.encode().isascii()
    assert shown.splitlines()[0].startswith("a?.vol:1:17: ")
    assert shown.splitlines()[1] == "    volume a type t ?[31m? end-volume"


def test_long_line_is_trimmed_around_error() -> None:
    (problem,) = problems("volume a type t option k " + "x" * 300 + " " + "y" * 300 + " end-volume")

    line, caret = problem.render().splitlines()[1:3]

    assert line == "    ..." + "x" * 49 + " " + "y" * 50 + "..."
    assert caret.index("^") == line.index("y")


def test_caret_is_aligned_in_crlf_line() -> None:
    (problem,) = problems("volume a\r\n  type t\r\n  option k v w\r\nend-volume\r\n")

    assert problem.render().splitlines()[1:3] == ["      option k v w", "                 ^"]


def test_problem_added_after_parsing_has_source_position() -> None:
    spec = parse("volume a\n  type t\nend-volume", "m.vol")

    at_type = spec.problem("no such type", spec.volumes["a"].type.position, volume="a", hint="write another")

    assert str(at_type) == "m.vol:2:8: no such type"
    assert at_type.source_line == "  type t"
    assert str(spec.problem("nowhere")) == "m.vol: nowhere"


@pytest.mark.slow
@pytest.mark.parametrize(
    ("word", "candidates", "expected"),
    [
        ("naer", ["far", "near"], "near"),
        ("optoin", ["type", "option"], "option"),
        ("x", ["type", "option"], None),
        ("x", [], None),
        ("a", [f"name{i}" for i in range(5000)], None),
        ("y" * 3_000_000, ["y" * 2_999_999], None),
    ],
)
def test_nearest_name_is_found_for_hint(word: str, candidates: list[str], expected: str | None) -> None:
    assert nearest(word, candidates) == expected


def test_words_are_equal_if_their_texts_are() -> None:
    spec = parse("volume a\n type a\nend-volume")

    assert spec.volumes["a"].name == spec.volumes["a"].type == Word("a") != Word("b")
    assert str(Word("a")) == "a"


A = "volume a\n  type storage/memory\nend-volume\n"
A_YAML = "  a: {type: storage/memory}\n"


@pytest.mark.parametrize(
    ("text", "form"),
    [
        (A + A + "volume mirror\n  type cluster/afr\n  subvolumes a b\nend-volume\n", "vol"),
        ("volumes:\n" + A_YAML + A_YAML + "  mirror: {type: cluster/afr, subvolumes: [a, b]}\n", "yaml"),
    ],
)
def test_duplicate_volume_suppresses_missing_subvolume_error(text: str, form: Format) -> None:
    with pytest.raises(SpecError) as caught:
        parse(text, format=form)

    assert [problem.message for problem in caught.value.problems] == ["volume 'a' is defined again"]


def test_duplicate_volume_suppresses_missing_namespace_error() -> None:
    text = A + A + "volume u\n  type cluster/unify\n  option namespace b\n  subvolumes a\nend-volume\n"

    with pytest.raises(SpecError) as caught:
        graph_of(text)

    assert [problem.message for problem in caught.value.problems] == ["volume 'a' is defined again"]


@pytest.mark.parametrize(
    ("text", "form", "hint"),
    [
        ("volume a\nend-volume\n", "vol", "`type storage/posix`"),
        ("volumes:\n  a: {}\n", "yaml", "`type: storage/posix`"),
        ("", "vol", "`volume NAME`"),
        ("", "yaml", "`volumes: {NAME: {type: TYPE}}`"),
        ("volume a\n  type storage/posix\nend-volume\n", "vol", "add: option directory <path>"),
        ("volumes:\n  a: {type: storage/posix}\n", "yaml", "add to its options: directory: <path>"),
    ],
)
def test_hint_uses_syntax_of_spec_format(text: str, form: Format, hint: str) -> None:
    with pytest.raises(SpecError) as caught:
        link(parse(text, format=form))

    (problem,) = caught.value.problems
    assert hint in str(problem.hint)
