"""A breakpoint that is set by a file's path in the checkout stops, although the packages are imported through links."""

import ast
import re
import subprocess
import sys
from pathlib import Path

from tests.support.paths import ROOT

PROGRAM = """
import sys
import anyio
import volgraph

async def main():
    spec = volgraph.parse(f"volume brick\\n type storage/posix\\n option directory {sys.argv[1]}\\nend-volume\\n")
    async with volgraph.open(spec) as vol:
        await vol.mkdir("/d")

anyio.run(main)
"""
PLACES = {
    "volspec/reading.py": "parse",
    "graph/graph.py": "_connect",
    "translators/storage/posix/posix.py": "mkdir",
}


def first_statement(file: str, function: str) -> int:
    nodes = ast.walk(ast.parse((ROOT / file).read_text()))
    (found,) = [node for node in nodes if isinstance(node, ast.FunctionDef) and node.name == function]
    return found.body[ast.get_docstring(found) is not None].lineno


def test_pdb_stops_at_breakpoints_in_symlinked_packages(tmp_path: Path) -> None:
    (tmp_path / "brick").mkdir()
    (tmp_path / "program.py").write_text(PROGRAM)
    commands = [f"tbreak {ROOT / file}:{first_statement(file, function)}" for file, function in PLACES.items()]
    commands += ["continue"] * (len(PLACES) + 1)
    debugged = subprocess.run(
        [sys.executable, "-m", "pdb", tmp_path / "program.py", tmp_path / "brick"],
        input="\n".join([*commands, "quit", ""]),
        capture_output=True,
        text=True,
        check=True,
    )
    stops = re.findall(rf"> {re.escape(str(ROOT))}/(\S+)\(\d+\)(\w+)\(\)", debugged.stdout)
    assert stops == list(PLACES.items()), debugged.stdout
    assert (tmp_path / "brick/d").is_dir()
