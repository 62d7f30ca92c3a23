"""Volfiles written for GlusterFS: old spellings are aliases, tuning is ignored, and missing behaviour is refused."""

from importlib.metadata import EntryPoint

import pytest

import volgraph
from volgraph.graph import link
from volgraph.graph.linking import registry
from volgraph.translators import Distribute, Trace
from volgraph.volspec import SpecError, parse

BRICKS = "".join(f"volume {name} type storage/memory end-volume\n" for name in ("a", "b", "names"))
REQUIRED = {
    "protocol/client": "option remote-host 127.0.0.1 option remote-subvolume a",
    "cluster/replicate": "subvolumes a b",
    "cluster/unify": "option namespace names subvolumes a b",
}
COMPUTED = "`expr $(nproc) '*' ${EACH} | tr -d \" \"`MB"


def text_of(kind, *options):
    lines = [f"type {kind}", *(f"option {each}" for each in options), REQUIRED.get(kind, "subvolumes a")]
    return "\n".join([BRICKS, "volume top", *lines, "end-volume"])


def linked(kind, *options):
    return link(parse(text_of(kind, *options)))


def problem_of(kind, *options):
    with pytest.raises(SpecError) as caught:
        linked(kind, *options)
    (problem,) = caught.value.problems
    return problem


@pytest.mark.parametrize(
    ("kind", "option", "field", "value"),
    [
        ("protocol/client", "transport.socket.remote-port 7", "remote_port", 7),
        ("protocol/client", "transport.remote-port 7", "remote_port", 7),
        ("cluster/replicate", "favorite-child b", "favorite_child_policy", "source=b"),
        ("cluster/unify", "scheduler.local-volume-name b", "local", ("b",)),
        ("cluster/unify", "scheduler.switch.case *.jpg:a", "cases", "*.jpg:a"),
        ("debug/trace", "exclude READ", "exclude_ops", ("readv",)),
    ],
)
def test_old_spelling_is_alias(kind, option, field, value):
    assert getattr(linked(kind, option).top, field) == value


def test_two_spellings_must_agree():
    assert linked("protocol/client", "remote-port 7", "transport.remote-port 7").top.remote_port == 7
    assert "alias" in problem_of("protocol/client", "remote-port 7", "transport.remote-port 8").message


@pytest.mark.parametrize("kind", sorted(registry.ALIASES.keys() - {"cluster/dht"}))
def test_tuning_type_is_passed_through_with_warning(kind):
    assert any(kind in warning for warning in linked(kind, "cache-size 1MB").warnings)


def test_type_alias_yields_to_installed_plugin(monkeypatch):
    assert type(linked("cluster/dht").top) is Distribute
    plugin = EntryPoint("cluster/dht", "volgraph.translators:Trace", registry.GROUP)
    monkeypatch.setattr(registry, "_entry_points", lambda: {plugin.name: (plugin,)})
    assert type(linked("cluster/dht").top) is Trace


@pytest.mark.parametrize(
    ("kind", "option"),
    [
        ("protocol/client", "transport.window-size 1MB"),
        ("protocol/server", "tcp-window-size 1MB"),
        ("protocol/server", "transport.socket.lowlat on"),
        ("protocol/server", "trace on"),
        ("cluster/replicate", "read-hash-mode 4"),
        ("cluster/replicate", "read-hash-mode 5"),
        ("cluster/replicate", "entrylk-trace on"),
        ("cluster/unify", "scheduler.alu.order disk-usage"),
        ("features/locks", "mandatory-locks on"),
        ("debug/trace", "log-history yes"),
        ("debug/trace", "include-ops open,release"),
        ("performance/io-cache", f"cache-size {COMPUTED}"),
        ("performance/write-behind", f"cache-size {COMPUTED}"),
    ],
)
def test_option_without_effect_gets_warning(kind, option):
    (warning,) = linked(kind, option).option_warnings
    assert option.split()[0] in warning


@pytest.mark.anyio
@pytest.mark.parametrize("mode", [4, 5])
async def test_mirror_reads_with_latency_based_hash_mode(mode):
    async with volgraph.open(text_of("cluster/replicate", f"read-hash-mode {mode}")) as vol:
        await vol.write_bytes("/f", b"data")
        assert await vol.read_bytes("/f") == b"data"


def test_skipped_command_survives_printing():
    spec = parse(text_of("performance/io-cache", f"cache-size {COMPUTED}"))
    assert parse(spec.to_vol()) == spec


@pytest.mark.parametrize("option", ["window `nproc`MB", "`hostname` on", "cache-size `nproc"])
def test_command_outside_ignored_value_is_refused(option):
    assert "back-tick" in problem_of("performance/write-behind", option).message


@pytest.mark.parametrize(
    ("kind", "key"),
    [
        ("protocol/server", "root-squash"),
        ("protocol/server", "manage-gids"),
        ("protocol/client", "lk-heal"),
        ("cluster/replicate", "consistent-io"),
        ("cluster/replicate", "metadata-splitbrain-forced-heal"),
    ],
)
def test_switch_for_missing_behaviour_is_accepted_only_when_off(kind, key):
    assert key in linked(kind, f"{key} No").option_warnings[0]
    for value in ("on", "maybe"):
        assert "not supported" in problem_of(kind, f"{key} {value}").message


@pytest.mark.parametrize(
    ("words", "meant"),
    [
        (["performance/stat-prefech"], "performance/stat-prefetch"),
        (["protocol/client", "transport.socket.remote-prot 7"], "transport.socket.remote-port"),
        (["protocol/server", "root-sqash on"], "root-squash"),
        (["cluster/replicate", "entrylk-trase on"], "entrylk-trace"),
    ],
)
def test_typo_gets_suggestion(words, meant):
    assert f"'{meant}'" in problem_of(*words).hint
