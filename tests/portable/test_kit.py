"""The README, `volgraph new` and the testing kit on other systems."""

import json
import re
from functools import cache

import pytest

from tests.portable import simulations
from tests.support.cases import nightly
from tests.support.docs import code_blocks

PYTEST = ["-q", "-p", "volgraph.testing.plugin", "--disable-plugin-autoload"]


def output(done):
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


@pytest.mark.nightly
def test_readme_examples_run(other_python, tmp_path):
    for _, text in code_blocks("README.md"):
        if name := re.match(r"# (\w+\.py)\n", text):
            (tmp_path / name[1]).write_text(text, "utf-8")

    assert output(other_python.run("stack.py")).splitlines() == ["hello, world"]
    assert output(other_python.run("mirror.py")).splitlines() == ["healthy"]
    assert "\n2 passed in " in output(other_python.run("-m", "pytest", *PYTEST, "test_counter.py"))


def test_generated_program_passes_and_reports_its_skipped_crash_test(other_python):
    code = f"""
import pytest
from volgraph.cli.main import main
raise SystemExit(main(["new", "--program", "notes"]) or pytest.main([*{PYTEST}, "-rs", "notes"]))
"""
    printed = output(other_python.run("-c", code))

    assert "1 passed, 1 skipped" in printed
    assert "requires Linux" in printed


@pytest.mark.soak
def test_printed_replay_command_passes_the_case_unchanged(other_python, tmp_path):
    """On Windows it runs without a shell, because it crashes the cmd of Wine 8."""
    (tmp_path / "test_it.py").write_text("""
from volgraph.testing import CheckFailed, _options

def test_it():
    case = '''write('/a b', "%PATH% & $x"); heal()'''
    if _options.replay != case:
        raise CheckFailed("broken", case)
""")
    printed = other_python.run("-m", "pytest", *PYTEST).stdout
    command = " ".join([re.search("^pytest .*", printed, re.MULTILINE)[0], *PYTEST])
    code = f"import os, subprocess, sys; subprocess.run(sys.executable + ' -m ' + {command!r}, shell=os.name != 'nt')"

    assert "1 passed" in output(other_python.run("-c", code))


@cache
def results_here(scenes):
    return json.loads(json.dumps(simulations.results(scenes)))


@pytest.mark.parametrize("scenes", [3, pytest.param(70, marks=pytest.mark.soak)])
@pytest.mark.parametrize("system", [nightly("pyodide"), "other_python"])
def test_seed_gives_the_same_history(request, system, scenes):
    python = request.getfixturevalue(system)

    found = json.loads(output(python.run(python.path(simulations.__file__), str(scenes))))

    assert found == results_here(scenes)
    assert found["failure"].startswith("violation")
    for rules in simulations.RULES:
        assert len({scene["trace"] for scene in found[rules]["scenes"]}) >= scenes
        assert found[rules]["met"]["puts acknowledged"] >= scenes
        assert found[rules]["met"]["losses of power"]
        assert {call["error"] for scene in found[rules]["scenes"] for call in scene["calls"]} >= {"ENOTCONN", "EIO"}


def test_pyodide_runs_volumes_and_contracts_but_no_sockets_or_threads(pyodide, free_tcp_port):
    code = f"""
import asyncio, volgraph
from volgraph import testing
from volgraph.translators import Afr, Client, Memory

async def main():
    async with volgraph.open(Afr("mirror", [Memory("a"), Memory("b")])) as vol:
        await vol.write_text("/file", "contents")
        print(testing.check_conformance(replay="write_changes_only_its_byte_range").contracts)
        print(await vol.read_text("/file"))
    try:
        client = Client("client", remote_host="127.0.0.1", remote_port={free_tcp_port}, remote_subvolume="brick")
        async with volgraph.open(client) as vol:
            await vol.listdir("/")
    except OSError as error:
        print("no sockets" in str(error) or error)
    try:
        volgraph.open_sync(Memory("a")).__enter__()
    except RuntimeError as error:
        print("thread" in str(error) or error)

task = asyncio.create_task(main())
task.add_done_callback(asyncio.Task.result)
"""
    done = pyodide.run("-c", code)

    assert output(done).splitlines() == ["1", "contents", "True", "True"], done.stderr


@pytest.mark.soak
def test_check_translator_passes_on_pyodide(pyodide):
    code = """
from volgraph import Translator, testing
class Plain(Translator): pass
print(*testing.check_translator(lambda child: Plain("plain", [child]), examples=1).passed)
"""
    assert {"contracts", "leg", "served", "consistency"} <= set(output(pyodide.run("-c", code)).split())
