"""`to_spec` and `Spec.save`: a saved stack links to the same nodes, or is refused with the reason."""

import errno
import json
import math
import os
from importlib.metadata import EntryPoint
from pathlib import Path

import attrs
import pytest

import volgraph
from tests.support.paths import ROOT
from volgraph import SpecError, Translator, option, to_spec
from volgraph.graph import Types, options, options_of
from volgraph.graph.linking import registry
from volgraph.graph.linking.render import options_set
from volgraph.graph.options import Share
from volgraph.sharing.export import all_nodes
from volgraph.sharing.fingerprint import described, difference
from volgraph.translators import Afr, Client, Follow, Memory, Posix, Server
from volgraph.translators.storage.memory import MemoryStore


def values(top):
    def value(node, declared):
        found = getattr(node, declared.field)
        return found.name if isinstance(found, Translator) else found

    return [
        (
            type(node),
            node.name,
            [each.name for each in node.children],
            [value(node, each) for each in options_of(type(node))],
        )
        for node in all_nodes(top)
    ]


def assert_round_trip(top, types=None):
    spec = to_spec(top)
    for parsed in (volgraph.parse(spec.to_vol()), volgraph.parse(spec.to_yaml(), format="yaml")):
        again = volgraph.link(parsed, types).top
        assert values(again) == values(top)
        assert not difference(described(again), json.loads(json.dumps(described(top))))
        # A follower's stored state is keyed by the JSON of its target's options, in which 60 and 60.0 differ.
        assert json.dumps(options_set(again)) == json.dumps(options_set(top))


SAMPLES = {
    "boolean": [True, False],
    "integer": [1, 2, 3],
    "size": [1 << 20, "2MB"],
    "time": [7, 4 / 3, "9ms", 1e-7],
    "percent": [1, 100 / 3],
    "percent or size": [Share(bytes=50), Share(percent=100 / 3), "1GB"],
    "text": ['a "b" ${c} `d` \\ #ä\udcff'],
    "path": [Path("/some where/${x}"), "/trailing/"],
    "list": [("x y", "*.z"), ()],
    "address": ["127.0.0.2"],
    "uuid": ["01234567-89ab-cdef-0123-456789abcdef"],
    "url": ["s3://bucket/prefix", "http://127.0.0.1:1"],
    "regular expression": [r"^\.(.+)$"],
    "comma list of fops": [["readv", "writev"]],
    "comma list of fops, each as NAME or NAME:PERCENT": [["readv"], {"writev": 2.5}],
    "errno name": [errno.ENOSPC],
}


def samples(declared):
    if declared.type is options.volume:
        return [Afr("named", [Memory("named-disk")])]
    found = [value for name in declared.type.name.split(" | ") for value in SAMPLES.get(name, [name])]
    return [{"a.b": declared.type.check(value)} for value in found] if declared.is_family else found


@pytest.mark.parametrize("name", registry.BUILT_IN)
def test_every_built_in_type_and_option_round_trips(name, monkeypatch):
    cls = Types()[name]
    monkeypatch.setattr(cls, "problems", lambda self: ())  # options are set one at a time, though some need others
    children = [Memory(f"disk{number}") for number in range(cls.children_allowed[0])]
    required = {each.field: samples(each)[0] for each in options_of(cls) if each.required}
    assert_round_trip(cls("top", children, **required))

    written = set()
    for declared in options_of(cls):
        for value in samples(declared):
            try:
                node = cls("top", children, **{**required, declared.field: value})
            except ValueError:  # out of this option's range
                continue
            assert_round_trip(node)
            if value != declared.default or declared.type.name == value:
                written.add(declared.key)
    assert written == {each.key for each in options_of(cls)}


EXAMPLES = sorted(path for suffix in ("vol", "yaml") for path in (ROOT / "examples").rglob(f"*.{suffix}"))


@pytest.mark.parametrize("path", EXAMPLES, ids=lambda path: path.name)
def test_every_example_spec_round_trips(path):
    spec = volgraph.load(path, params={"name": "leaf", "port": 24100, "first": 24101, "second": 24102})
    top = volgraph.link(spec).top

    assert_round_trip(top)
    assert all(volume.type == spec.volumes[name].type for name, volume in to_spec(top).volumes.items())


def test_option_family_accepts_text_or_list_values():
    server = Server("server", [Memory("a"), Memory("b")], auth={"a": "127.*, ::1", "b": ["127.*"]})

    assert volgraph.link(to_spec(server)).top.auth == {"a": ("127.*", "::1"), "b": ("127.*",)}


@attrs.define(eq=False)
class Tagged(Translator):
    tags: tuple = option(options.words(":"), default=())
    key: bytes = option(options.OptionType("hex", bytes.fromhex), default=b"", secret=True)
    table: object = option(options.OptionType("JSON", json.loads), default=None)
    callback: object = None


def test_plugin_options_of_custom_types_round_trip():
    node = Tagged("top", [Memory("a")], tags=["x,y", "z"], key=b"\0\xff", table='{"a": 1}', callback=None)

    assert_round_trip(node, {"features/tagged": Tagged})


def test_installed_plugin_has_the_name_of_its_entry_point(monkeypatch):
    entry = EntryPoint("my/tags", f"{__name__}:Tagged", registry.GROUP)
    monkeypatch.setattr(registry, "_entry_points", lambda: {entry.name: (entry,)})

    assert to_spec(Tagged("top", [Memory("a")])).volumes["top"].type.text == "my/tags"


class Trash(Translator):
    """Its derived type name is that of a built-in type."""


class FixedOptions(Afr):
    def __init__(self, name, children):
        super().__init__(name, children, strict_reads=True)


class Doubling(Afr):
    def __init__(self, name, children, post_op_delay):
        super().__init__(name, children, post_op_delay=2 * post_op_delay)


REFUSED = {
    "'store'": lambda: Memory("top", store=MemoryStore()),
    "'callback'": lambda: Tagged("top", [Memory("a")], callback="hunter2"),
    "'tags'": lambda: Tagged("top", [Memory("a")], tags=["hunter2:x"]),
    "'password'": lambda: Client("top", remote_host="127.0.0.1", remote_subvolume="a", password="hunter2\n"),
    "'max-lag'": lambda: Follow("top", [Memory("a")], target=Memory("b"), max_lag=math.inf),
    "'features/trash'": lambda: Trash("top", [Memory("a")]),
    "cannot be constructed": lambda: FixedOptions("top", [Memory("a")]),
    "different node": lambda: Doubling("top", [Memory("a")], post_op_delay=2),
    "'twin'": lambda: Afr("top", [Memory("twin"), Memory("twin")]),
}


@pytest.mark.parametrize("cause", REFUSED)
def test_inexpressible_stack_is_refused_without_showing_values(cause):
    with pytest.raises(SpecError, match=cause) as caught:
        to_spec(REFUSED[cause]())

    assert "hunter2" not in str(caught.value)


@pytest.mark.parametrize("name", ["saved.vol", "saved.yaml"])
def test_save_replaces_symlink_target_with_private_file(tmp_path, name):
    spec, old = to_spec(Posix("a", directory="/srv/\udcff")), tmp_path / "old"
    old.write_text("old")
    old.chmod(0o644)
    (tmp_path / name).symlink_to(old)

    with old.open() as reader:
        spec.save(tmp_path / name)
        assert reader.read() == "old"

    assert volgraph.load(tmp_path / name) == spec
    assert old.stat().st_mode & 0o777 == 0o600
    assert sorted(os.listdir(tmp_path)) == ["old", name]


@pytest.mark.parametrize(("name", "code"), [(".", errno.EISDIR), ("fifo", errno.EINVAL), ("no/a.vol", errno.ENOENT)])
def test_save_error_names_the_path(tmp_path, name, code):
    os.mkfifo(tmp_path / "fifo")

    with pytest.raises(OSError, match=rf"Errno {code}\]") as caught:
        to_spec(Memory("a")).save(tmp_path / name)

    assert caught.value.filename == str(tmp_path / name)
