"""The YAML form gives the same specs and errors as a volfile, with both PyYAML loaders."""

from collections.abc import Iterator
from itertools import islice
from pathlib import Path
from typing import Any

import pytest
import yaml

from volgraph.volspec import Position, SpecError, load, parse, parse_yaml, yaml_form

MIRROR = """\
volumes:
  a:
    type: storage/posix
    options: {directory: /srv/a, o-direct: on, "size": 0x10}
  "b c":
    options:
      directory: '/srv/b'
    type: storage/posix
  mirror: {type: cluster/afr, subvolumes: [a, b c]}
"""


@pytest.fixture(autouse=True, params=["CSafeLoader", "SafeLoader"])
def loader(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> str:
    monkeypatch.setattr(yaml_form, "_Loader", getattr(yaml, request.param, yaml.SafeLoader))
    return str(request.param)


def diagnostics(text: str | bytes) -> list[tuple[int, int, str]]:
    with pytest.raises(SpecError) as caught:
        parse_yaml(text)
    return [(*p.position, p.message) for p in caught.value.problems if p.position is not None]


def test_yaml_spec_equals_equivalent_volfile() -> None:
    volfile = """
        volume a type storage/posix option directory /srv/a option o-direct on option size 0x10 end-volume
        volume "b c" type storage/posix option directory /srv/b end-volume
        volume mirror type cluster/afr subvolumes a "b c" end-volume
    """

    spec = parse_yaml(MIRROR, "mirror.yaml")

    assert spec == parse(volfile)
    assert (spec.top, spec.filename) == ("mirror", "mirror.yaml")


def test_every_word_records_its_position() -> None:
    a, b, mirror = parse_yaml(MIRROR).volumes.values()

    assert a.name.position == Position(2, 3)
    assert a.options[1].key.position == (4, 34)
    assert a.options[1].value.position == (4, 44)
    assert b.name.position == (5, 3)
    assert mirror.subvolumes[1].position == (9, 47)


@pytest.mark.parametrize(
    ("text", "value"),
    [
        ("on", "on"),
        ("1", "1"),
        ("0o17", "0o17"),
        ("1.50", "1.50"),
        ("~", "~"),
        ("null", "null"),
        ("2001-01-01", "2001-01-01"),
        ('""', ""),
        ("''", ""),
        ('"a\\tb\\xe9"', "a\tbé"),
        (">-\n      a\n      b", "a b"),
        ("a\n      b", "a b"),
        ("=", "="),
        ("<<", "<<"),
        ("!!binary L3Nydi//", "/srv/\udcff"),
        ('!!binary "JHtkaXJ9"', "${dir}"),
    ],
)
def test_yaml_scalars_stay_strings(text: str, value: str) -> None:
    spec = parse_yaml(f"volumes:\n  a:\n   type: t\n   options:\n    k: {text}\n")

    assert spec.volumes["a"].option_map == {"k": value}


def option(value: str) -> str:
    return f"volumes: {{a: {{type: t, options: {{k: {value}}}}}}}"


SINGLE_ERRORS = {
    "nothing": ("", 1, 1, "no volume"),
    "a comment": ("# nothing", 1, 1, "no volume"),
    "an empty document": ("---\n", 1, 1, "no volume"),
    "no volumes in it": ("volumes: {}", 1, 1, "no volume"),
    "volumes without any": ("volumes:\n", 1, 1, "`volumes` is a mapping"),
    "a list": ("- a", 1, 1, "a spec is a mapping"),
    "a word": ("volumes", 1, 1, "a spec is a mapping"),
    "volumes a list": ("volumes: [a]", 1, 10, "`volumes` is a mapping"),
    "another key": ("volumes: {a: {type: t}}\ntop: a", 2, 1, "unknown key 'top'"),
    "another volumes": ("volumes: {a: {type: t}}\nvolumes: {b: {type: t}}", 2, 1, "a second `volumes`"),
    "a volume that is a word": ("volumes: {a: t}", 1, 14, "a volume is a mapping"),
    "unknown key": ("volumes: {a: {type: t, option: {k: [v, {w: x}]}}}", 1, 24, "unknown key 'option'"),
    "key twice": ("volumes: {a: {type: t, type: u}}", 1, 24, "a second `type`"),
    "key that is a list": ("volumes: {a: {type: t, [x]: u}}", 1, 24, "a key is one word"),
    "name that is a list": ("volumes:\n  ? [x]\n  : {type: t}", 2, 5, "a volume's name is one word"),
    "type that is a list": ("volumes: {a: {type: [t]}}", 1, 21, "a type is one word"),
    "no type": ("volumes: {a: {}}", 1, 11, "volume 'a' has no type"),
    "type missing": ("volumes: {a: {type: }}", 1, 15, "a type is missing"),
    "options missing": ("volumes: {a: {type: t, options: }}", 1, 24, "`options` is a mapping"),
    "subvolumes a word": ("volumes: {a: {type: t, subvolumes: a}}", 1, 36, "`subvolumes` is a list"),
    "subvolume missing": ("volumes: {a: {type: t, subvolumes: [{b: c}]}}", 1, 37, "a subvolume's name is one word"),
    "value missing": (option(""), 1, 34, "an option's value is missing"),
    "value a mapping": (option("{a: b}"), 1, 37, "an option's value is one word"),
    "volume twice": ("volumes: {a: {type: t}, a: {type: t}}", 1, 25, "volume 'a' is defined again"),
    "option twice": (option("v, k: w"), 1, 40, "option *** is given twice"),
    "child not there": ("volumes: {a: {type: t, subvolumes: [b]}}", 1, 37, "'b' is not defined before"),
    "child later": ("volumes: {a: {type: t, subvolumes: [b]}, b: {type: t}}", 1, 37, "'b' is not defined before"),
    "itself": ("volumes: {a: {type: t, subvolumes: [a]}}", 1, 37, "has itself"),
    "child twice": ("volumes: {a: {type: t}, b: {type: t, subvolumes: [a, a]}}", 1, 54, "named twice"),
    "alias": (option("&x v, l: *x"), 1, 46, "an alias"),
    "alias of a volume": ("volumes: {a: &x {type: t}, b: *x}", 1, 31, "an alias"),
    "tag": (option("!!str v"), 1, 37, "a tag (!)"),
    "local tag": (option("!x v"), 1, 37, "a tag (!)"),
    "bare tag": (option("! v"), 1, 37, "a tag (!)"),
    "tag of a mapping": ("volumes: !!python/object:os.system {a: {type: t}}", 1, 10, "a tag (!)"),
    "bad base64": (option("!!binary v"), 1, 37, "!!binary that is no base64"),
    "NUL": (option('"a\\0"'), 1, 37, "a NUL in a word"),
    "line feed": (option('"a\\n"'), 1, 37, "a line feed in a word"),
    "carriage return in bytes": (option("!!binary DQ=="), 1, 37, "a carriage return in a word"),
    "second document": ("volumes: {a: {type: t}}\n---\nvolumes: {}", 2, 1, "a second document"),
    "control character": ("volumes: {a: {type: \x01}}", 1, 21, "YAML: U+0001 is not allowed"),
    "lone surrogate": ("volumes: {a: {type: \ud800}}", 1, 21, "YAML: U+D800 is not allowed"),
    "open bracket": ("volumes: {a: {type: t}\n\n", 3, 1, "YAML: "),
    "tab for indentation": ("volumes:\n\ta: {type: t}", 2, 1, "YAML: "),
    "open quote": ("volumes: {a: {type: 't}}\n", 2, 1, "YAML: "),
    "unknown anchor": ("volumes: *x", 1, 10, "an alias"),
}


@pytest.mark.parametrize("case", SINGLE_ERRORS)
def test_one_mistake_gives_one_diagnostic(case: str) -> None:
    text, line, column, fragment = SINGLE_ERRORS[case]

    (found,) = diagnostics(text)

    assert found[:2] == (line, column)
    assert fragment in found[2]


def test_independent_errors_are_all_reported_in_order() -> None:
    text = """\
volume: 1
volumes:
  a:
    options: {k: [1], k: 2, l: 3, l: 4}
  b:
    subvolumes: [c, b]
  c:
    type: !t x
    typ: y
  a: {type: t}
"""

    assert diagnostics(text) == [
        (1, 1, "unknown key 'volume' at the top of a spec"),
        (4, 18, "an option's value is one word"),
        (4, 35, "option *** is given twice"),
        (5, 3, "volume 'b' has no type"),
        (6, 18, "subvolume 'c' is not defined before its use"),
        (6, 21, "volume 'b' has itself as a subvolume"),
        (8, 11, "a tag (!), which a spec cannot have"),
        (9, 5, "unknown key 'typ' of a volume"),
        (10, 3, "volume 'a' is defined again"),
    ]


def test_invalid_utf8_is_reported_with_position() -> None:
    assert diagnostics(b"volumes:\n  a: {type: \xff}") == [
        (2, 13, "YAML: the byte 0xff, which is not UTF-8, is not allowed")
    ]


TOO_DEEP = "more than 16 levels of nesting; nothing is read from here on"


@pytest.mark.slow
@pytest.mark.parametrize(
    ("before", "opening", "column"),
    [
        ("volumes: {a: {type: t, x: ", "[", 40),
        ("volumes: {a: {type: t, x: ", "{", 40),
        ("volumes: {a: {type: t, options: {k: ", "[", 49),
        ("volumes: {a: {type: t, options: ", "{", 46),
        ("volumes: {'[[[[[[[[[[[[[[[[': {type: t, x: ", "[", 57),
        ("", "[", 17),
        ("", "- ", 33),
        ("", "? ", 33),
        ("", "{a: ", 65),
        ("", "[[[[ {", 20),
    ],
)
def test_deep_nesting_is_rejected_with_position(before: str, opening: str, column: int) -> None:
    found = diagnostics(before + opening * 100_000)

    assert len(found) <= 2  # an error on the first level may also be reported
    assert found[-1] == (1, column, TOO_DEEP)


@pytest.mark.parametrize("events", range(5, 30))
def test_nesting_error_is_reported_even_if_pyyaml_fails_first(events: int, monkeypatch: pytest.MonkeyPatch) -> None:
    text = "volumes:\n  a: {type: t, x: " + "[" * 20

    def giving_up(text: str, Loader: Any) -> Iterator[yaml.Event]:
        yield from islice(real(text, Loader=Loader), events)
        raise yaml.MarkedYAMLError(problem="enough", problem_mark=yaml.Mark("", len(text), 1, 48, None, 0))

    real = yaml.parse
    monkeypatch.setattr(yaml, "parse", giving_up)

    assert diagnostics(text)[-1] == (2, 32, TOO_DEEP)


def test_quoted_brackets_do_not_count_as_nesting() -> None:
    (found,) = diagnostics(f"volumes: {{a: {{type: '{'[' * 20}' \"{'{' * 20}\"}}}}")

    assert found[2].startswith("YAML: ")


def test_alias_bomb_is_not_expanded() -> None:
    lines = ["volumes:", "  a: &a0 {type: t}"]
    lines += [f"  x{i}: &a{i + 1} [{', '.join([f'*a{i}'] * 10)}]" for i in range(12)]

    found = diagnostics("\n".join(lines))

    assert {message for _, _, message in found} == {"a volume is a mapping"}


def test_file_suffix_selects_spec_format(tmp_path: Path) -> None:
    for name in ("m.yaml", "m.YML"):
        (tmp_path / name).write_text(MIRROR)
        assert load(tmp_path / name) == parse_yaml(MIRROR)
    (tmp_path / "m.vol").write_text(parse_yaml(MIRROR).to_vol())

    assert load(tmp_path / "m.vol") == parse_yaml(MIRROR)
    assert load(str(tmp_path / "m.vol")).filename == str(tmp_path / "m.vol")


def test_loading_missing_file_raises_file_not_found(tmp_path: Path) -> None:
    with pytest.raises(FileNotFoundError):
        load(tmp_path / "none.vol")
