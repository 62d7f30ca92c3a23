"""The first release, taken from the history and run as a process of its own: what it offered is still there, what it
stored opens, and its servers and clients work with today's."""

import inspect
import json
import os
import re
import subprocess
import sys
from importlib import import_module

import pytest

import volgraph
from tests.support.gluster.our_server import our_server
from tests.support.gluster.volfiles import volume
from tests.support.paths import ROOT

RELEASE = "c4fd224"
FILES = {"empty": b"", "a b/é.txt": b"text", "a b/deep/long": bytes(range(256)) * 9000}

OFFERED = """
import importlib, inspect, json, pkgutil, sys

def parameters(value):
    try:
        return [(each.name, each.kind.name) for each in inspect.signature(value).parameters.values()]
    except (TypeError, ValueError):
        return []

found = {}
below = pkgutil.walk_packages(importlib.import_module("volgraph").__path__, "volgraph.")
for module in ("volgraph", *(each.name for each in below if each.ispkg)):
    for name in getattr(importlib.import_module(module), "__all__", ()):
        value = getattr(sys.modules[module], name)
        found[f"{module}:{name}"] = parameters(value)
for name in ("Volume", "VolumeSync", "Spec", "HealReport", "HealItem", "NodeStatus"):
    cls = getattr(sys.modules["volgraph"], name)
    for member in dir(cls):
        if not member.startswith("_"):
            value = inspect.getattr_static(cls, member)
            found[f"volgraph:{name}.{member}"] = parameters(value) if inspect.isfunction(value) else []
print(json.dumps(found))
"""


@pytest.fixture(scope="module")
def released(tmp_path_factory):
    """The folder in which `python -m volgraph` is the first release."""
    folder = tmp_path_factory.mktemp("released")
    try:
        packed = subprocess.run(["git", "archive", RELEASE], cwd=ROOT, capture_output=True, check=True).stdout
    except (OSError, subprocess.CalledProcessError):
        pytest.skip(f"NOT RUN: the first release, as this checkout lacks commit {RELEASE}")
    subprocess.run(["tar", "-x"], input=packed, cwd=folder, check=True)
    assert python(folder, "-c", "import volgraph; print(volgraph.__file__)").startswith(str(folder))
    return folder


def python(folder, *words, log=None):
    done = subprocess.run([sys.executable, *words], cwd=folder, capture_output=True, text=True, timeout=120)
    assert done.returncode == 0, done.stdout + done.stderr
    if log is not None:
        log.append(done.stdout + done.stderr)
    return done.stdout


def command(folder, *words, log=None):
    return python(folder, "-m", "volgraph", *map(str, words), log=log)


def tree(folder, files=FILES):
    for name, contents in files.items():
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / name).write_bytes(contents)
    return folder


def files_in(folder):
    paths = (path for path in folder.rglob("*") if path.is_file() and ".glusterfs" not in path.parts)
    return {str(path.relative_to(folder)): path.read_bytes() for path in paths}


def mirror(path, **children):
    path.write_text("".join(children.values()) + volume("mirror", "cluster/afr", {}, *children))
    return path


def served(path, *servers):
    options = [{"remote-host": "127.0.0.1", "remote-port": each.port, "remote-subvolume": "brick"} for each in servers]
    named = zip("abc", options, strict=False)
    return mirror(path, **{name: volume(name, "protocol/client", each) for name, each in named})


def test_every_exported_name_is_there_and_takes_its_arguments(released):
    offered, broken = json.loads(python(released, "-c", OFFERED)), []
    for name, parameters in offered.items():
        module, _, path = name.partition(":")
        value = import_module(module)
        try:
            for part in path.split("."):
                value = getattr(value, part)
        except AttributeError:
            broken.append(name)
            continue
        if parameters:
            now = list(inspect.signature(value).parameters)
            if now == ["args", "kwargs"]:  # of `__new__`
                now = list(inspect.signature(value.__init__).parameters)[1:]
            by_place = [each for each, kind in parameters if kind.startswith("POSITIONAL")]
            by_name = {each for each, kind in parameters if kind == "KEYWORD_ONLY"}
            if now[: len(by_place)] != by_place or not by_name <= set(now):
                broken.append(f"{name}: {[each for each, _ in parameters]} is now {now}")

    assert len(offered) > 200
    assert not broken, "\n".join(broken)


def test_every_command_and_flag_is_there(released):
    commands = re.findall(r"^    (\w+)  ", command(released, "--help"), re.MULTILINE)

    def flags(folder, name):
        options = re.findall(r"^  (-.*?)(?:  |$)", command(folder, name, "--help"), re.MULTILINE)
        return {each.split()[0] for line in options for each in line.split(", ")}

    assert len(commands) > 10
    assert "--full" in flags(released, "heal")
    assert {name: lost for name in commands if (lost := flags(released, name) - flags(ROOT, name))} == {}


@pytest.mark.parametrize("metadata", ["xattr", "sidecar"])
def test_disks_on_which_it_has_left_a_heal_to_do_are_healed(released, tmp_path, metadata):
    if metadata == "xattr" and os.geteuid():
        pytest.skip("NOT RUN: root, for trusted attributes")
    disks = {name: volume(name, "storage/posix", {"directory": tmp_path / name, "metadata": metadata}) for name in "ab"}
    spec, changed = mirror(tmp_path / "m.vol", **disks), {"a b/é.txt": b"changed", "new/file": b"new"}
    for name in disks:
        (tmp_path / name).mkdir()
    command(released, "cp", "-r", tree(tmp_path / "first" / "t"), f"{spec}:/")
    (tmp_path / "b").rename(tmp_path / "away")
    command(released, "cp", "-r", tree(tmp_path / "second" / "t", changed), f"{spec}:/")
    command(released, "rm", f"{spec}:/t/empty")
    (tmp_path / "away").rename(tmp_path / "b")

    told = []  # the first command begins to heal, too
    assert command(ROOT, "cat", f"{spec}:/t/a b/é.txt", log=told) == "changed"
    command(ROOT, "heal", spec, log=told)

    assert files_in(tmp_path / "a" / "t") == files_in(tmp_path / "b" / "t") == FILES | changed
    assert re.search("came back.*empty|empty.*came back", "".join(told)), told  # it kept no record of removed names


@pytest.mark.parametrize("old", ["a", "b", "ab", "client", "a client"])
def test_a_server_that_was_away_is_healed_whichever_side_is_of_the_first_release(released, tmp_path, old):
    """`old`: what is of the first release."""

    def server(name, port=0):
        return our_server(tmp_path, name, port, checkout=released if name in old.removesuffix("client") else None)

    client, changed = released if "client" in old else ROOT, {"a b/é.txt": b"changed", "new/file": b"new"}
    with server("a") as a:
        with server("b") as b:
            spec = served(tmp_path / "m.vol", a, b)
            command(client, "cp", "-r", tree(tmp_path / "first" / "t"), f"{spec}:/")
            command(client, "mv", f"{spec}:/t/empty", f"{spec}:/t/moved")
        command(client, "cp", "-r", tree(tmp_path / "second" / "t", changed), f"{spec}:/")
        with server("b", b.port):
            assert command(client, "cat", f"{spec}:/t/a b/é.txt") == "changed"
            command(client, "heal", spec)
            command(client, "status", spec)
            named = re.findall(r"(\w+) is served by the first release", command(ROOT, "status", spec))
            assert "".join(named) == old.removesuffix("client").strip()
            with volgraph.open_sync(spec) as vol:
                assert vol.pending().clean
                assert vol.stat("/t/a b/deep/long").st_size == len(FILES["a b/deep/long"])

    assert ("first release" in (tmp_path / "b.log").read_text()) == ("client" in old)
    wanted = {"moved" if name == "empty" else name: contents for name, contents in (FILES | changed).items()}
    assert files_in(tmp_path / "a" / "t") == files_in(tmp_path / "b" / "t") == wanted


@pytest.mark.parametrize("name", ["b", "c"], ids=["replaced", "added"])
def test_a_person_who_accepts_a_new_server_is_told_what_an_old_one_cannot_guard(released, tmp_path, name):
    with our_server(tmp_path, "a", checkout=released) as a, our_server(tmp_path, "b") as b:
        command(ROOT, "cp", "-r", tree(tmp_path / "first" / "t"), f"{served(tmp_path / 'm.vol', a, b)}:/")
        with our_server(tmp_path, "new") as new:
            told, servers = [], {"a": a, "b": b, name: new}
            command(ROOT, "heal", "--accept", name, served(tmp_path / "m.vol", *servers.values()), log=told)

    assert "a is served by the first release of volgraph: it cannot tell whether a program has the old spec" in told[0]
    assert "b is served" not in told[0]
    assert files_in(tmp_path / "new" / "t") == FILES


def test_the_version_tells_the_releases_apart(released):
    assert 'version = "0.1.0"' in (released / "pyproject.toml").read_text()
    assert command(ROOT, "--version").split() > ["volgraph", "0.1.0"]
