"""Options are fields: parsed from text, validated when passed from Python, and listed for help."""

from typing import Any

import attrs
import pytest

from volgraph.graph import Translator, option, options_of
from volgraph.graph.options import (
    OptionType,
    Share,
    boolean,
    duration,
    integer,
    missing,
    one_of,
    path,
    percent,
    read_text,
    share,
    size,
    text,
    uuid,
    words,
)


@attrs.define(eq=False)
class Sample(Translator):
    directory: str = option(path, help="where")
    delay_ms: int = option(integer(low=0, high=1000), default=5)
    mode: str = option(one_of("auto", "off"), default="auto", key="the-mode", aliases=("old.mode",))
    auth: dict[str, str] = option(text, key="auth.addr.*.allow", aliases=("auth.ip.*.allow",))
    ignored_options = frozenset(("cache-size", "transport.*"))


@pytest.mark.parametrize(
    ("kind", "given", "value"),
    [
        (integer(), "-12", -12),
        (boolean, "Enable", True),
        (boolean, "0", False),
        (size(), "4KB", 4096),
        (size(), "3gb", 3 * 1024**3),
        (size(), "17", 17),
        (percent, "5%", 5.0),
        (percent, "12.5", 12.5),
        (share, "1%", Share(percent=1.0)),
        (share, "10MB", Share(bytes=10 * 1024**2)),
        (duration(), "10", 10.0),
        (duration(), "10min", 600.0),
        (duration(), "250ms", 0.25),
        (path, "/srv/a", "/srv/a"),
        (words(), "a, b,,c", ("a", "b", "c")),
        (words(":"), "x:y", ("x", "y")),
        (uuid, "5F0C3A52-9a0b-4d7e-8e64-0a1b2c3d4e5f", "5f0c3a52-9a0b-4d7e-8e64-0a1b2c3d4e5f"),
    ],
)
def test_option_text_is_parsed_like_glusterfs(kind: OptionType, given: str, value: Any) -> None:
    assert kind.read(given) == value


@pytest.mark.parametrize(
    ("kind", "given"),
    [
        (integer(), "1.5"),
        (integer(), ""),
        (integer(), "9" * 30),
        (integer(low=1), "0"),
        (boolean, "maybe"),
        (size(), "4 KB"),
        (size(), "-1"),
        (size(high=10), "1KB"),
        (percent, "101"),
        (share, "x%"),
        (duration(), "10 parsecs"),
        (path, "srv/a"),
        (path, "/srv/../etc"),
        (one_of("a", "b"), "A"),
        (uuid, "5f0c3a52"),
    ],
)
def test_invalid_option_text_raises_value_error(kind: OptionType, given: str) -> None:
    with pytest.raises(ValueError, match=r"."):
        kind.read(given)


def test_constructor_accepts_option_as_value_or_text() -> None:
    assert Sample("s", directory="/x", delay_ms="7").delay_ms == 7  # type: ignore[arg-type]
    assert Sample("s", directory="/x", delay_ms=7).delay_ms == 7
    with pytest.raises(ValueError, match="out of range"):
        Sample("s", directory="/x", delay_ms=1001)


def test_alias_is_accepted_but_not_together_with_key() -> None:
    fields, wrong = read_text(Sample, {"directory": "/x", "old.mode": "off"})
    assert (fields, wrong) == ({"directory": "/x", "mode": "off"}, {})

    _, wrong = read_text(Sample, {"the-mode": "off", "old.mode": "auto"})
    assert "an alias of 'the-mode'" in wrong["old.mode"].message


def test_wildcard_options_are_collected_in_dict() -> None:
    fields, wrong = read_text(Sample, {"auth.addr.brick.allow": "*", "auth.ip.other.allow": "10.*"})
    assert (fields, wrong) == ({"auth": {"brick": "*", "other": "10.*"}}, {})


def test_required_option_is_reported_and_ignored_options_are_dropped() -> None:
    assert [each.key for each in missing(Sample, {})] == ["directory"]

    fields, wrong = read_text(Sample, {"cache-size": "1MB", "transport.listen-backlog": "9"})
    assert (fields, wrong) == ({}, {})


def test_options_are_listed_in_order_of_their_declaration() -> None:
    assert [each.key for each in options_of(Sample)] == ["directory", "delay-ms", "the-mode", "auth.addr.*.allow"]


def test_options_without_the_attrs_decorator_are_a_clear_error() -> None:
    class Forgotten(Translator):
        delay: int = option(integer(), default=1)

    with pytest.raises(TypeError, match=r"Forgotten has fields \(delay\): write @attrs.define"):
        options_of(Forgotten)
