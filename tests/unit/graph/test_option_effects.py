"""An option that is set but has no effect is reported by `check` and at an open."""

import re
from pathlib import Path

import attrs
import pytest

import volgraph
from volgraph import translators as t
from volgraph.cli.main import main
from volgraph.graph.options import option_warnings
from volgraph.opening import graph_of

ROOT = Path(__file__).parents[3]
TLS = {"ssl_enabled": True}
REQUIRED = {t.Client: {"remote_host": "a:1", "remote_subvolume": "b"}, t.Follow: {"url": "gs://bucket/a"}}


def bricks(count):
    return [t.Memory(name) for name in "abc"[:count]]


def mirror_spec(option):
    text = "".join(f"volume {name}\n type storage/memory\nend-volume\n" for name in "ab")
    return f"{text}volume m\n type cluster/afr\n option {option}\n subvolumes a b\nend-volume\n"


@pytest.mark.parametrize(
    ("cls", "children", "key", "given", "remedy"),
    [
        (t.Afr, 2, "quorum-count", {"quorum_count": 2}, {"quorum_type": "fixed"}),
        (t.Afr, 3, "quorum-count", {"quorum_count": 1}, {"quorum_type": "fixed"}),
        (t.Afr, 3, "quorum-count", {"quorum_count": 3, "strict_writes": True}, {"quorum_count": 2}),
        (
            t.Afr,
            3,
            "post-op-delay",
            {"post_op_delay": 2, "eager_lock": False, "strict_writes": True},
            {"strict_writes": False},
        ),
        (
            t.Afr,
            3,
            "eager-entry-lock",
            {"eager_entry_lock": "on", "eager_lock": False, "strict_writes": True},
            {"eager_lock": True},
        ),
        (t.Afr, 2, "eager-entry-lock", {"eager_entry_lock": True}, {"eager_entry_lock": "on"}),
        (t.Afr, 2, "read-hash-mode", {"read_hash_mode": 2, "read_subvolume": "a"}, {"read_subvolume": ""}),
        (t.Client, 0, "password", {"password": "hunter2"}, {"username": "anna"}),
        (t.Client, 0, "remote-port", {"remote_port": 2}, {"remote_host": "a:1,b"}),
        (t.Client, 0, "ssl-ca-list", {"ssl_ca_list": "/ca"}, TLS),
        (t.Server, 1, "ssl-own-cert", {"ssl_own_cert": "/etc/ssl/glusterfs.pem"}, TLS),
        (t.Server, 1, "a.reject", {"auth_reject": {"a": "10.*,!10.1"}}, {"auth_reject": {"a": "10.*,!10.1.*"}}),
        (t.Server, 1, "anna.password", {"auth_password": {"anna": "hunter2"}}, {"auth_login": {"a": "anna"}}),
        (t.Trash, 1, "keep", {"keep": "1d", "brick_path": "/a", "trash_dir": ".trashcan"}, {"trash": True}),
        (t.WriteBehind, 1, "window", {"window": "1MB"}, {"active": True}),
        (t.ReadAhead, 1, "window", {"window": "1MB"}, {"active": True}),
        (t.Unify, 2, "switch.case", {"cases": "*.jpg:a"}, {"scheduler": "switch"}),
        (t.Unify, 2, "nufa.local", {"local": "a"}, {"scheduler": "nufa"}),
        (t.Follow, 1, "region", {"region": "north"}, {"url": "s3://bucket/a"}),
        (t.Locks, 1, "delay", {"notify_contention": False, "notify_contention_delay": 1}, {"notify_contention": True}),
        (t.ErrorGen, 1, "failure", {"failure": 5, "enable": {"writev": 50}}, {"enable": "writev:50,readv"}),
        (t.DelayGen, 1, "percentage", {"delay_percentage": 5, "enable": "writev:50"}, {"enable": ()}),
    ],
)
def test_option_warns_until_its_condition_holds(cls, children, key, given, remedy):
    def warnings(options):
        required = {"namespace": t.Memory("ns")} if cls is t.Unify else REQUIRED.get(cls, {})
        return option_warnings([cls("node", bricks(children), **required | options)])

    (warning,) = warnings(given)
    assert key in warning
    assert "hunter2" not in warning
    assert warnings(given | remedy) == warnings({}) == []


def test_defaults_of_an_evolved_node_do_not_count_as_set():
    assert option_warnings([attrs.evolve(t.Afr("m", bricks(2)), strict_reads=True)]) == []


def test_open_warns_of_a_nested_python_node(caplog):
    with volgraph.open_sync(t.Trace("top", [t.Afr("m", bricks(2), quorum_count=2)])):
        (warning,) = caplog.messages
    assert "volume m: option 'quorum-count'" in warning


def test_offsite_target_is_checked():
    top = t.Follow("top", [t.Memory("own")], target=t.Afr("m", bricks(2), quorum_count=2))
    assert len(graph_of(top).option_warnings) == 1


@pytest.mark.parametrize("option", ["quorum-count 2", "quorum-reads on"])
def test_check_and_open_give_the_same_warning(option, tmp_path, caplog, capsys):
    spec = tmp_path / "m.vol"
    spec.write_text(mirror_spec(option))
    with volgraph.open_sync(spec):
        (warning,) = caplog.messages
    capsys.readouterr()

    assert option.split()[0] in warning
    assert main(["check", str(spec)]) == 0
    assert capsys.readouterr().err.count(warning) == 1
    assert graph_of(spec, top="a").option_warnings == []


@pytest.mark.parametrize(("option", "count"), [("use-compound-fops off", 0), ("quorum-count 2", 1)])
def test_open_of_saved_glusterd_spec_skips_only_the_ignored_options(option, count):
    spec = mirror_spec(option) + "volume top\n type debug/io-stats\n option log-level INFO\n subvolumes m\nend-volume\n"
    assert len(graph_of(spec).option_warnings) == count


@pytest.mark.parametrize("spec", sorted(ROOT.glob("examples/**/*.vol")), ids=lambda spec: spec.name)
def test_example_has_no_option_without_effect(spec):
    names = re.findall(r"\$\{([\w-]+)\}", spec.read_text("utf-8"))
    assert graph_of(spec, params={name: str(n) for n, name in enumerate(names, 1)}).option_warnings == []
