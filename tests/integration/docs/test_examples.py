"""The specs, programs and systemd units in examples/ are valid and work as they describe."""

import importlib.util
import json
import os
import random
import re
import shutil
import signal
import socket
import subprocess
import sys
from contextlib import AsyncExitStack, ExitStack
from pathlib import Path

import pytest

import volgraph
from tests.support.commands import shell_environment
from tests.support.paths import ROOT
from tests.support.waiting import HANG_SECONDS
from volgraph import Graph, Spec, link, load, parse, volspec
from volgraph.cli.main import main
from volgraph.graph import Translator
from volgraph.graph.linking import render
from volgraph.translators import Server

EXAMPLES = ROOT / "examples"
SPECS = sorted(
    path for suffix in ("*.vol", "*.yaml") for path in EXAMPLES.rglob(suffix) if "${" not in path.read_text()
)
"""The specs that need no parameters. test_network_pages.py runs the others."""


def test_index_links_to_every_example() -> None:
    linked = {link.partition("/")[0] for link in re.findall(r"\]\((\S+?)\)", (EXAMPLES / "README.md").read_text())}
    present = {path.name for path in EXAMPLES.iterdir() if not path.name.startswith(("_", "."))}

    assert present - linked == {"README.md"}


@pytest.mark.parametrize("path", SPECS, ids=lambda path: path.name)
def test_example_spec_passes_volgraph_check(path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    status = main(["check", str(path)])
    out, err = capsys.readouterr()

    assert (status, out.startswith(f"{path}: ok, ")) == (0, True)
    assert all(": warning: " in line for line in err.splitlines())
    if path.name != "stock-glusterfs-client.vol":  # a stock file has options that mean nothing here
        expected = (
            "replicas allows split-brain",
            "the password is sent unencrypted",
            "option afr-dirty-xattr",
            "is a pool",
        )
        assert [line for line in err.splitlines() if not any(each in line for each in expected)] == []


@pytest.mark.parametrize("path", SPECS, ids=lambda path: path.name)
def test_example_spec_round_trips_through_volfile_and_yaml(path: Path) -> None:
    spec: Spec = load(path)

    assert parse(spec.to_vol()) == spec
    assert volspec.parse_yaml(spec.to_yaml()) == spec


def test_volfile_yaml_and_python_examples_build_the_same_graph() -> None:
    found = importlib.util.spec_from_file_location("mirror_example", EXAMPLES / "mirror.py")
    assert found is not None
    assert found.loader is not None
    module = importlib.util.module_from_spec(found)
    found.loader.exec_module(module)

    def describe(top: Translator) -> list[tuple[object, ...]]:
        nodes = json.loads(render.as_json(top))["volumes"]
        return [(node["name"], node["options"], node["children"]) for node in nodes]

    tops = [link(load(EXAMPLES / name)).top for name in ("mirror.vol", "mirror.yaml")]
    tops.append(Graph(module.mirror()).top)

    assert describe(tops[0]) == describe(tops[1]) == describe(tops[2])
    assert len(describe(tops[0])) == 3


@pytest.mark.parametrize(
    ("name", "arguments"), [("pandas_mirror.py", []), ("pandas_glusterfs.py", []), ("mirror.py", ["a", "b"])]
)
def test_example_prints_usage_for_wrong_arguments(name: str, arguments: list[str]) -> None:
    done = subprocess.run([sys.executable, EXAMPLES / name, *arguments], capture_output=True, text=True)

    assert done.returncode == 1
    assert done.stderr.startswith(f"usage: python {name} ")
    assert "Traceback" not in done.stderr


@pytest.mark.anyio
async def test_two_server_example_requires_the_correct_password(tmp_path: Path) -> None:
    """Both servers run in this process, each on its own port."""
    served = (EXAMPLES / "server-with-password.vol").read_text().replace("0.0.0.0", "127.0.0.1")
    mirror = (EXAMPLES / "two-servers.vol").read_text()
    async with AsyncExitStack() as servers:
        for name in ("one", "two"):
            (tmp_path / name).mkdir()
            spec = served.replace("/srv/brick", str(tmp_path / name)).replace("24007", "0")
            graph = await servers.enter_async_context(link(parse(spec)))
            (server,) = graph.find(Server)
            port = "  option remote-port"
            mirror = mirror.replace(f"{name}.example\n{port} 24007", f"127.0.0.1\n{port} {server.port}")

        async with volgraph.open(mirror) as volume:
            await volume.write_bytes("/f", b"text")
        assert [(tmp_path / name / "f").read_bytes() for name in ("one", "two")] == [b"text"] * 2
        with pytest.raises(OSError, match="wrong password"):
            async with volgraph.open(mirror.replace("password secret", "password guessed")):
                pass


def home_spec(tmp_path: Path, **disks: dict[str, bytes]) -> str:
    """Create disks with these files, and return the path of the example spec adapted to them."""
    (tmp_path / "home-names").mkdir()
    for disk, files in disks.items():
        (tmp_path / disk).mkdir()
        for name, data in files.items():
            (tmp_path / disk / name).parent.mkdir(exist_ok=True)
            (tmp_path / disk / name).write_bytes(data)
    spec = tmp_path / "home.vol"
    text = (EXAMPLES / "home.vol").read_text()
    spec.write_text(re.sub(r"directory /\w+/", f"directory {tmp_path}/", text))
    return str(spec)


def test_home_example_adopts_disks_and_mirrors_each_photo(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    disks = {
        "red": {"2019/a.JPG": b"1", "letter.txt": b"2"},
        "blue": {"2019/b.jpg": b"3"},
        "black": {"songs/s.mp3": b"4", "2020/c.jpg": b"5"},
    }
    spec = home_spec(tmp_path, **disks)

    assert main(["adopt", spec]) == 0
    assert f"run: volgraph balance {spec}" in read_stdout(capsys)
    assert main(["status", "--check", spec]) == 1
    main(["status", spec])
    assert f"volgraph balance {spec}" in read_stdout(capsys)
    assert main(["balance", spec]) == 0
    assert main(["status", "--check", spec]) == 0

    with volgraph.open_sync(spec) as vol:
        for name, data in [each for files in disks.values() for each in files.items()]:
            assert vol.read_bytes(f"/{name}") == data
    for disk in ("red", "blue"):
        assert {path.name for path in (tmp_path / disk).rglob("*.[jJ][pP][gG]")} == {"a.JPG", "b.jpg", "c.jpg"}


def test_balance_reduces_replicas_only_with_fewer_copies_flag(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    spec = home_spec(tmp_path, red={"letter.txt": b"dear"}, blue={"a.jpg": b"1"}, black={"s.mp3": b"2"})
    assert main(["adopt", spec]) == 0
    assert "fewer replicas" not in read_stdout(capsys)

    assert main(["balance", spec]) == 0
    assert f"volgraph balance --fewer-copies {spec}" in read_stdout(capsys)
    assert {path.parent.name for path in tmp_path.glob("[rb]*/letter.txt")} == {"red", "blue"}
    assert main(["balance", "--fewer-copies", spec]) == 0
    assert {path.parent.name for path in tmp_path.glob("[rb]*/letter.txt")} == {"black"}


def test_adopt_keeps_same_named_files_from_another_disk(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    red, black = {"a.txt": b"same", "b.txt": b"one"}, {"a.txt": b"same", "b.txt": b"two"}
    assert main(["adopt", home_spec(tmp_path, red=red, blue={"c.jpg": b"1"}, black=black)]) == 0

    output = read_stdout(capsys)
    assert "(as a.txt.from-black, with the same contents)" in output
    assert "(as b.txt.from-black, " in output
    assert (tmp_path / "black/a.txt.from-black").read_bytes() == b"same"


def read_stdout(capsys: pytest.CaptureFixture[str]) -> str:
    return capsys.readouterr().out


def free_port_prefix() -> int:
    """Return n such that ports 10n+1 to 10n+3 are free. It is random because test runs may be concurrent."""
    for prefix in random.sample(range(2500, 3200), 700):
        with ExitStack() as stack:
            try:
                for number in (1, 2, 3):
                    stack.enter_context(socket.create_server(("127.0.0.1", 10 * prefix + number)))
            except OSError:
                continue
            return prefix
    raise AssertionError("no free ports")


def test_three_server_example_runs_as_its_comments_describe(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    text = (EXAMPLES / "three-servers.vol").read_text().replace("2410", str(free_port_prefix()))
    (tmp_path / "three-servers.vol").write_text(text)
    shutil.copy(EXAMPLES / "served.vol", tmp_path)
    monkeypatch.chdir(tmp_path)
    script = "\n".join(re.findall(r"^#   (.*)", text, re.MULTILINE))
    servers = subprocess.Popen(
        ["bash", "-c", f"{script}\nwait"],
        env=shell_environment(),
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        start_new_session=True,
    )
    try:
        assert servers.stdout is not None
        for _ in range(3):
            assert servers.stdout.readline().startswith(b"serving brick on 127.0.0.1:")
        assert main(["cp", "served.vol", "three-servers.vol:/f"]) == 0
        assert "new mirror" in capsys.readouterr().err
        assert [(tmp_path / f"brick{number}/f").exists() for number in (1, 2, 3)] == [True] * 3
        (tmp_path / "wrong.vol").write_text(text.replace("remote-subvolume brick", "remote-subvolume brook"))
        assert main(["ls", "wrong.vol:/"]) == 1
    finally:
        os.killpg(servers.pid, signal.SIGTERM)
        _, logged = servers.communicate(timeout=HANG_SECONDS)
    assert re.search(rb"^\d{4}-\d\d-\d\d \d\d:\d\d:\d\d,\d+ WARNING .* may not attach", logged, re.MULTILINE)
    assert b"may not attach: 'Brick not found: brook'" in logged


@pytest.mark.skipif(shutil.which("systemd-analyze") is None, reason="NOT RUN: systemd-analyze (apt install systemd)")
@pytest.mark.parametrize("unit", sorted(EXAMPLES.rglob("*.service")), ids=lambda unit: unit.name)
def test_example_units_pass_systemd_verify(unit: Path, tmp_path: Path) -> None:
    text = unit.read_text().replace("/usr/local/bin/volgraph", shutil.which("true") or "")
    instance = tmp_path / unit.name.replace("@", "@photos")
    instance.write_text(text)
    done = subprocess.run(["systemd-analyze", "verify", instance], capture_output=True, text=True, timeout=60)
    assert (done.returncode, done.stdout + done.stderr) == (0, "")


def test_check_warns_of_split_brain_only_for_the_pair_without_a_quorum(capsys: pytest.CaptureFixture[str]) -> None:
    main(["check", f"{EXAMPLES}/two-servers.vol"])
    assert "split-brain" not in capsys.readouterr().err
    main(["check", f"{EXAMPLES}/several-remote.vol"])
    assert "1 of 2 replicas allows split-brain" in capsys.readouterr().err
