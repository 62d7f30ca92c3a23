"""A second process uses the translators of the first, so both must have configured them identically."""

import errno
import importlib.util
import json
import sys
import threading
from types import SimpleNamespace

import attrs
import pytest

import volgraph
from volgraph import Translator, option
from volgraph.graph.options import size, text
from volgraph.sharing.fingerprint import described, difference
from volgraph.translators import Memory, Posix


class Shifted(Translator):
    def __init__(self, name, children, shift=0):
        super().__init__(name, children)
        self.shift, self.token = shift, id(self)


class ForwardsArguments(Shifted):
    def __init__(self, *args, **kwargs):
        super().__init__(*args, **kwargs)


@attrs.define(eq=False)
class Cipher(Translator):
    key: str = option(text, default="")
    password: str = option(text, default="")
    block: int = option(size(), default=1024)
    rounds: int = 1


def node(kind, *args, **kwargs):
    return kind("mine", [Memory("disk")], *args, **kwargs)


def compared(local, remote):
    return difference(described(local), json.loads(json.dumps(described(remote))))


def adding(number):
    return lambda byte: byte + number


@pytest.mark.parametrize(
    ("kind", "name", "one", "other"),
    [
        (Shifted, "shift", 0, 7),
        (ForwardsArguments, "shift", 0, 7),
        (Shifted, "shift", SimpleNamespace(key=b"one"), SimpleNamespace(key=b"two")),
        (Shifted, "shift", adding(1), adding(2)),
        (Shifted, "shift", str.upper, str.lower),
        (Cipher, "rounds", 1, 2),
        (Cipher, "key", "secret-one", "secret-two"),
        (Cipher, "password", "secret-one", "secret-two"),
    ],
)
def test_differing_setting_is_named_without_its_value(kind, name, one, other):
    local, remote = node(kind, **{name: one}), node(kind, **{name: other})
    assert compared(local, remote) == f"mine has a different value of {name} in that spec"
    assert "secret" not in json.dumps(described(remote))


def test_equivalent_settings_compare_equal():
    assert not compared(node(Shifted), node(Shifted, shift=0))
    assert not compared(node(Shifted, 7), node(Shifted, shift=7))
    assert not compared(node(ForwardsArguments), ForwardsArguments(name="mine", children=(Memory("disk"),)))
    assert not compared(node(Cipher, block="1KB"), node(Cipher))
    assert not compared(node(Shifted, {"a": 1, "b": {2, 3}}), node(Shifted, {"b": {3, 2}, "a": 1}))
    assert not compared(*(node(Shifted, SimpleNamespace(lock=threading.Lock(), add=adding(1))) for _ in range(2)))


def on_disk(directory, shift):
    return Shifted("mine", [Posix("a", directory=str(directory))], shift)


def test_second_open_in_process_requires_same_settings(tmp_path, caplog):
    seen = []
    with volgraph.open_sync(on_disk(tmp_path, seen)):
        seen.append("what the translator has noted since")
        for same in (seen, []):
            with volgraph.open_sync(on_disk(tmp_path, same)) as second:
                assert second.listdir("/") == []
        with pytest.raises(OSError, match=r"different value of shift.*\nhint: close the other volume first") as caught:
            volgraph.connect_sync(on_disk(tmp_path, 7))
    assert caught.value.errno == errno.EBUSY
    assert not caplog.messages


class Unpicklable:
    def __reduce_ex__(self, protocol):
        raise TypeError("it keeps its key")


def test_incomparable_setting_logs_warning(tmp_path, caplog):
    with volgraph.open_sync(on_disk(tmp_path, Unpicklable())), volgraph.open_sync(on_disk(tmp_path, Unpicklable())):
        assert "keeps its own shift" in caplog.text


PLUGIN = """
from volgraph import Translator

STEP = 1
UNUSED = 2

def shifted(byte):
    return byte + STEP

class Base(Translator):
    limit = 3

class Mine(Base):
    def change(self, data):
        return bytes(map(shifted, data)) * 4
"""


@pytest.mark.parametrize(
    ("old", "new", "same"),
    [("* 4", "* 44", False), ("= 1", "= 11", False), ("= 3", "= 33", False), ("= 2", "= 22\n\n", True)],
)
def test_plugin_edit_is_detected_only_in_code_it_uses(tmp_path, monkeypatch, old, new, same):
    def imported(source):
        (tmp_path / "edited.py").write_text(source)
        spec = importlib.util.spec_from_file_location("edited", tmp_path / "edited.py")
        monkeypatch.setitem(sys.modules, "edited", importlib.util.module_from_spec(spec))
        spec.loader.exec_module(sys.modules["edited"])
        return node(sys.modules["edited"].Mine)

    running, later = imported(PLUGIN), imported(PLUGIN.replace(old, new))
    changed = "mine runs different code in that process: edited.Mine has changed"
    assert compared(later, running) == ("" if same else changed)
