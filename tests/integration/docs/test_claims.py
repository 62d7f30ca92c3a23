"""docs/testing.md, "What is shown by which test": every row names a proof that `make test` runs, or says why there is
none yet."""

import re
import subprocess
import sys

import pytest

from tests.support.paths import ROOT

PAGE = ROOT / "docs/testing.md"
HEADING = "## What is shown by which test\n"
HERE = "tests/integration/scenarios/"
NOT_YET = "not yet: "

# Prints the name of every test here that `make test` runs.
COLLECT = f"""
import sys, pytest

class Names:
    def pytest_collection_finish(self, session):
        print(*(item.nodeid for item in session.items), sep="\\n", file=sys.stderr)

marks = "not interop and not soak and not rest"
sys.exit(pytest.main(["--collect-only", "-q", "-s", "-m", marks, "{HERE}"], plugins=[Names()]))
"""


def rows() -> list[tuple[str, str]]:
    """Claim and proof."""
    found = []
    section = PAGE.read_text().partition(HEADING)[2].partition("\n## ")[0]
    for line in section.splitlines():
        cells = [cell.strip() for cell in line.strip("|").split(" | ")]
        if line.startswith("| ") and cells != ["what works", "shown by"]:
            assert len(cells) == 2, line
            found.append((cells[0], cells[1]))
    return found


def proofs() -> list[str]:
    """What stands between back-ticks in the rows that show."""
    return [proof.strip("`") for _, proof in rows() if not proof.startswith(NOT_YET)]


def test_every_row_has_a_proof_or_a_reason() -> None:
    assert len(rows()) > 15
    for claim, proof in rows():
        assert proof.startswith(NOT_YET) or re.fullmatch(r"`(test_\w+\.py::|volgraph )[^`]+`", proof), claim


def test_every_named_test_is_run_by_make_test() -> None:
    named = [HERE + proof for proof in proofs() if not proof.startswith("volgraph ")]
    collected = subprocess.run([sys.executable, "-c", COLLECT], cwd=ROOT, capture_output=True, text=True, timeout=100)
    assert collected.returncode == 0, collected.stdout + collected.stderr
    names = collected.stderr.splitlines()
    # Names only: a test of several variants stands for all of them.
    stems = {re.sub(r"-(asyncio|trio)\]$", "]", name) for name in names}
    stems |= {name.partition("[")[0] for name in names}
    assert named
    assert [name for name in named if name not in stems] == []


@pytest.mark.parametrize("command", [proof for proof in proofs() if proof.startswith("volgraph ")])
def test_a_command_of_the_table_succeeds(command: str) -> None:
    words = [sys.executable, "-m", *command.split()]
    ended = subprocess.run(words, cwd=ROOT, capture_output=True, text=True, timeout=100)
    assert ended.returncode == 0, ended.stdout + ended.stderr
