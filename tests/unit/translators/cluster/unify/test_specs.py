"""The options of cluster/unify in a spec."""

import pytest

from volgraph.graph import State, link
from volgraph.translators import Memory
from volgraph.translators.cluster.unify import Unify
from volgraph.volspec import SpecError, parse

SPEC = """
volume names
  type storage/memory
end-volume
volume left
  type storage/memory
end-volume
volume right
  type storage/memory
end-volume
volume one
  type cluster/unify
  option namespace {namespace}
  {options}
  subvolumes left right
end-volume
"""


def spec(options: str = "option scheduler rr", namespace: str = "names") -> str:
    return SPEC.replace("{options}", options).replace("{namespace}", namespace)


def problems(text: str) -> list[tuple[int | None, str]]:
    with pytest.raises(SpecError) as caught:
        link(parse(text))
    return [(each.position.line if each.position else None, each.message) for each in caught.value.problems]


@pytest.mark.anyio
async def test_namespace_volume_is_linked_and_started() -> None:
    graph = link(parse(spec()))
    (top,) = graph.find(Unify)
    assert top.namespace is graph.node("names")
    assert graph.warnings == []
    async with graph:
        assert await graph.up(5)
        assert top.namespace.state is State.UP


def test_legacy_options_without_effect_cause_warning() -> None:
    old = ("rr.limits.min-free-disk 5%", "rr.limits.min-disk-free 5%", "rr.refresh-interval 10", "inode-lru-limit 1000")
    graph = link(parse(spec("".join(f"option {each}\n" for each in (*old, "optimist on", "self-heal background")))))
    (warning,) = graph.warnings
    assert warning.split("'")[1::2] == [*(each.split()[0] for each in old), "optimist"]


def test_namespace_is_required_and_must_not_be_a_subvolume() -> None:
    assert problems(spec(namespace="left")) == [(13, "the namespace is one of the subvolumes")]
    assert problems(spec().replace("option namespace names", "")) == [
        (11, "cluster/unify needs option 'namespace'"),
    ]
    (found,) = problems(spec(namespace="nowhere"))
    assert found == (13, "option 'namespace' refers to an unknown volume: 'nowhere'")


def test_invalid_scheduler_options_are_reported_with_line_numbers() -> None:
    switch = "option scheduler switch\noption switch.case "
    assert problems(spec("option scheduler switch")) == [(14, "scheduler 'switch' needs option 'switch.case'")]
    assert problems(spec(f"{switch}*.jpg")) == [(15, "'*.jpg' is not of the form PATTERN:CHILD,...")]
    assert problems(spec(f"{switch}*.jpg:left;*.mp3:nowhere")) == [(15, "'nowhere' is not a child")]
    assert problems(spec("option scheduler nufa\noption nufa.local-volume-name x")) == [(15, "'x' is not a child")]
    assert link(parse(spec(f"{switch}*.jpg:left;*.mp3:left,right"))).warnings == []


def test_alu_scheduler_is_accepted_with_a_warning() -> None:
    (warning, ignored) = link(parse(spec("option scheduler alu\noption alu.order disk-usage"))).warnings
    assert "the same as 'free'" in warning + ignored
    assert "alu.order" in warning + ignored


def test_read_only_subvolumes_option_is_parsed_as_list() -> None:
    (top,) = link(parse(spec("option rr.read-only-subvolumes left"))).find(Unify)
    assert top.read_only_subvolumes == ("left",)
    found = problems(spec("option rr.read-only-subvolumes left,nowhere"))
    assert found == [(14, "'nowhere' is not a child")]


@pytest.mark.parametrize("pattern", ["photos/*", "*.jpg,*.png", "*.jpg, *.png", "*.jpg", "a,b*"])
def test_switch_pattern_with_slash_or_comma_list_causes_warning(pattern: str) -> None:
    pool = Unify("pool", [Memory("a"), Memory("b")], namespace=Memory("n"), scheduler="switch", cases=f"{pattern}:a")
    assert [pattern in each for each in pool.warnings()] == ([] if pattern in ("*.jpg", "a,b*") else [True])
