"""`link` reports each problem of a syntactically valid spec once, with its position and a hint."""

from pathlib import Path

import pytest

from tests.support.paths import ROOT
from volgraph.graph import Translator, all_that_is_wrong, link
from volgraph.volspec import SpecError, load, parse
from volgraph.volspec.errors import PROBLEMS_MAX

SPECS = ROOT / "tests/support/broken_specs"

BROKEN: dict[str, list[tuple[int, int, str]]] = {
    "link-arbiter.vol": [(14, 24, "'c' can be an arbiter only")],
    "link-beside-a-syntax-error.vol": [
        (3, 20, "quote is not closed"),
        (6, 8, "storage/posix needs option 'directory'"),
        (12, 22, "'most' is not one of none, fixed, auto"),
    ],
    "link-child-of-a-leaf.vol": [(5, 8, "storage/memory takes no subvolumes, not 1")],
    "link-keeps-the-data.vol": [(7, 8, "not supported here: files may have moved to another store")],
    "link-known-to-glusterfs.vol": [(7, 8, "known to GlusterFS, not supported here")],
    "link-namespace-is-a-child.vol": [(11, 20, "the namespace is one of the subvolumes")],
    "link-namespace-unknown.vol": [(7, 20, "unknown volume: 'names'")],
    "link-no-children.vol": [(1, 8, "takes at least 1 subvolume, not 0")],
    "link-one-mistake-is-told-once.vol": [(2, 8, "unknown type 'storage/memmory'")],
    "link-option-by-two-names.vol": [(8, 10, "an alias of 'listen-port'")],
    "link-option-missing.vol": [(1, 8, "needs option 'directory'"), (5, 8, "needs option 'remote-subvolume'")],
    "link-option-misspelt.vol": [(3, 10, "unknown option 'directry'")],
    "link-option-misspelt.yaml": [(7, 7, "unknown option 'quorum-typ'")],
    "link-quorum-of-three.vol": [(12, 23, "a quorum of 3 needs more than 2 children")],
    "link-read-subvolume.vol": [(11, 25, "'c' is not a child")],
    "link-two-children.vol": [(9, 8, "debug/trace takes one subvolume, not 2")],
    "link-unknown-type.vol": [(2, 8, "unknown type 'storage/posixx'")],
    "link-values.vol": [
        (3, 20, "'/srv/../a' is not an absolute path without '..'"),
        (9, 19, "'maybe' is not one of auto, xattr, sidecar"),
        (14, 23, "'none' is not a whole number"),
        (15, 27, "'perhaps' is not a boolean"),
    ],
}


def problems_of(path: Path) -> SpecError:
    with pytest.raises(SpecError) as caught:
        try:
            link(load(path))
        except SpecError as error:
            raise (all_that_is_wrong(error) if error.partial is not None else error) from None
    return caught.value


@pytest.mark.parametrize("name", sorted(BROKEN))
def test_broken_spec_reports_exactly_expected_link_problems(name: str) -> None:
    found = problems_of(SPECS / name).problems

    places = [(problem.position.line, problem.position.column) for problem in found if problem.position]
    assert places == [(line, column) for line, column, _ in BROKEN[name]]
    for problem, (_, _, fragment) in zip(found, BROKEN[name], strict=True):
        assert fragment in problem.message
        assert problem.volume
        assert problem.hint


def test_every_broken_spec_file_has_expected_problems() -> None:
    assert {path.name for path in SPECS.glob("link-*")} == set(BROKEN)


def test_misspelt_type_or_option_suggests_closest_match() -> None:
    hints = {name: problems_of(SPECS / name).problems[0].hint for name in BROKEN}

    assert hints["link-unknown-type.vol"] == "did you mean 'storage/posix'?"
    assert hints["link-option-misspelt.vol"] == "did you mean 'directory'?"


@pytest.mark.parametrize("name", ["link-keeps-the-data.vol"])
def test_unsupported_data_holding_type_suggests_glusterfs_mount(name: str) -> None:
    (problem,) = problems_of(SPECS / name).problems

    assert "mount the volume with GlusterFS" in (problem.hint or "")


def test_another_top_is_chosen_by_name() -> None:
    spec = parse("volume a\n type storage/memory\nend-volume\nvolume b\n type debug/trace\n subvolumes a\nend-volume")

    assert link(spec, top="a").top.name == "a"
    with pytest.raises(SpecError, match="no volume 'c' in this spec"):
        link(spec, top="c")


def test_unused_volume_causes_warning() -> None:
    spec = parse("volume a\n type storage/memory\nend-volume\nvolume b\n type storage/memory\nend-volume")

    assert link(spec).warnings == ["volume a: not used below b"]


def test_stock_translator_is_passed_through_with_warning() -> None:
    text = "volume a\n type storage/memory\nend-volume\n"
    text += "volume b\n type performance/write-behind\n option cache-size 1MB\n subvolumes a\nend-volume"

    assert any("forwards every fop" in warning for warning in link(parse(text)).warnings)


@pytest.mark.slow
def test_number_of_reported_link_problems_is_capped() -> None:
    text = "".join(f"volume v{number}\n  type storage/poix\nend-volume\n" for number in range(3000))
    with pytest.raises(SpecError) as caught:
        link(parse(text))

    assert len(caught.value.problems) == PROBLEMS_MAX + 1
    assert "there are more errors" in caught.value.problems[-1].message


def test_ignored_options_share_one_warning_per_volume() -> None:
    text = "volume a\n type storage/memory\nend-volume\n"
    text += "volume b\n type performance/md-cache\n{} subvolumes a\nend-volume\n"
    reported = []
    for options in ("x", "xy"):
        warnings = link(parse(text.format("".join(f" option {each} 1\n" for each in options)))).warnings
        reported += [line for line in warnings if "no effect" in line]
    assert reported == ["volume b: option 'x' has no effect here", "volume b: options 'x', 'y' have no effect here"]


@pytest.mark.parametrize(("directory", "whole"), [("/", "this machine"), ("~", "your home directory")])
def test_brick_at_root_or_home_causes_warning(directory, whole):
    text = f"volumes: {{a: {{type: storage/posix, options: {{directory: {directory}}}}}}}"
    expected = f"volume a: everything in {whole} would belong to the volume: use a dedicated directory"
    assert link(parse(text, format="yaml")).warnings == [expected]


def test_custom_init_argument_is_rejected_as_option():
    class Keyed(Translator):
        def __init__(self, name, children, key=7):
            super().__init__(name, children)

    text = "volume a\n type storage/memory\nend-volume\nvolume b\n type keyed\n option key 9\n subvolumes a\nend-volume"
    with pytest.raises(SpecError, match=r"write `key: int = volgraph\.option\(\.\.\.\)` instead"):
        link(parse(text), types={"keyed": Keyed})


@pytest.mark.parametrize("name", ["link-known-to-glusterfs.vol", "link-keeps-the-data.vol"])
def test_unsupported_glusterfs_type_hint_mentions_plugins(name):
    assert "--plugin" in problems_of(SPECS / name).problems[0].hint
