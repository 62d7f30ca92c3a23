"""Specs as editors save them, and with characters that came with pasted text."""

import pytest

from tests.support.encodings import SAVED, UNSUPPORTED
from volgraph.volspec import SpecError, load, parse

TEXTS = {
    "vol": '# two words\nvolume a\n  type storage/posix\n  option directory "/srv/ä b"\nend-volume\n',
    "yaml": 'volumes:\n  a:\n    type: storage/posix\n    options: {directory: "/srv/ä b"}\n',
}


@pytest.mark.parametrize("form", TEXTS)
@pytest.mark.parametrize("saved", SAVED)
def test_spec_parses_in_every_encoding_and_line_ending(form, saved, tmp_path):
    path = tmp_path / f"m.{form}"
    path.write_bytes(SAVED[saved](TEXTS[form]))
    spec = load(path)

    assert spec == parse(TEXTS[form], format=form)
    assert spec.volumes["a"].option_map == {"directory": "/srv/ä b"}


def test_positions_ignore_byte_order_mark():
    with pytest.raises(SpecError) as caught:
        parse("\ufeffvolum a\n type x/y\nend-volume\n")
    assert caught.value.problems[0].position == (1, 1)


@pytest.mark.parametrize("form", TEXTS)
@pytest.mark.parametrize("encoding", UNSUPPORTED)
def test_unsupported_encoding_is_named(form, encoding):
    with pytest.raises(SpecError) as caught:
        parse(UNSUPPORTED[encoding](TEXTS[form]), "m", format=form)

    (problem,) = caught.value.problems
    assert str(problem) == "m:1:1: cannot decode the spec: it is neither UTF-8 nor UTF-16 with a byte order mark"
    assert problem.hint == "save it as UTF-8"


@pytest.mark.parametrize(
    ("line", "look"),
    [
        ("  option\u00a0directory /srv", "column 9 is U+00A0 NO-BREAK SPACE: write a plain blank"),
        ("\u2003\u2003option directory /srv", "column 1 is U+2003 EM SPACE: write a plain blank"),
        ("end\u2011volume", "column 4 is U+2011 NON-BREAKING HYPHEN: write a plain -"),
        ("  \u200boption directory /srv", "column 3 is U+200B ZERO WIDTH SPACE: remove it: it cannot be seen"),
        (
            "  option directory \u201c/srv/my files\u201d",
            'column 20 is U+201C LEFT DOUBLE QUOTATION MARK: write a plain ", or nothing',
        ),
        (
            "  option directory \u2019/srv/my files\u2019",
            'column 20 is U+2019 RIGHT SINGLE QUOTATION MARK: write a plain ", or nothing',
        ),
    ],
)
def test_error_names_lookalike_character(line, look):
    with pytest.raises(SpecError) as caught:
        parse(f"volume a\n  type storage/posix\n{line}\n  oops\nend-volume\n", "m.vol")

    first = caught.value.problems[0]
    assert first.position.line == 3
    assert first.render().splitlines()[-1] == f"  look: {look}"


def test_lookalike_characters_in_values_cause_at_most_warning():
    spec = parse("volume a\n type storage/posix\n option directory /srv/M\u00fcller\u2019s\u20132020\nend-volume\n")
    odd = parse("volume a\n type storage/posix\n option directory /srv/\u00a0x\nend-volume\n")

    assert spec.volumes["a"].option_map == {"directory": "/srv/M\u00fcller\u2019s\u20132020"}
    assert spec.warnings() == []
    assert odd.warnings() == ["volume a: line 3, column 24 is U+00A0 NO-BREAK SPACE: write a plain blank"]


def test_yaml_error_explains_tab_and_markdown_fence():
    for text, message in (
        ("volumes:\n  a:\n\t  type: storage/memory\n", "  hint: this line begins with a tab: YAML takes blanks only"),
        (
            "```yaml\nvolumes: {}\n```\n",
            "  look: this line belongs to the page that the text was copied from: remove it",
        ),
    ):
        with pytest.raises(SpecError) as caught:
            parse(text, format="yaml")
        assert caught.value.problems[0].render().splitlines()[-1] == message
