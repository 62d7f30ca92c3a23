"""Follow a page that starts no servers, without the cost of a process for each command."""

import re
import shlex

from tests.support.commands import command, shell
from tests.support.paths import ROOT
from tests.support.reader import Reader

TIME = re.compile(r"(?<!')\d{4}-\d\d-\d\d \d\d:\d\d:\d\d(?:\.\d{3})?")
"""A time in a command's output. One in an argument is quoted."""


def section(page: str, heading: str = "") -> str:
    """Return the text below a second-level heading of a page in docs, or by default the whole page."""
    text = (ROOT / "docs" / page).read_text("utf-8")
    return text.split(f"\n## {heading}\n")[1].split("\n## ")[0] if heading else text


class QuickReader(Reader):
    """Runs `volgraph` commands in this process, and ignores the times that they print."""

    def follow(self, page: str) -> None:
        super().follow(TIME.sub("WHEN", page))

    def run(self, line: str) -> str:
        if not line.startswith("volgraph "):
            return shell(line, self.directory)
        done = command(*shlex.split(line)[1:], cwd=self.directory)
        assert done.returncode == 0, f"{line}\n{done.stdout}{done.stderr}"
        return TIME.sub("WHEN", done.stdout)
