"""The examples in docs/guide/offsite.md do what the page shows."""

import re

from tests.support.commands import shell
from tests.support.docs import code_blocks

BLOCKS = code_blocks("docs/guide/offsite.md")
TIME = re.compile(r"\d{4}-\d\d-\d\d [0-9:.]{12}")


def test_offsite_guide_commands_print_documented_output(tmp_path, monkeypatch):
    [spec] = [text for _, text in BLOCKS if text.startswith("# home.vol")]
    (tmp_path / "home.vol").write_text(spec)
    examples = [(text, BLOCKS[at + 1][1]) for at, (kind, text) in enumerate(BLOCKS) if kind == "sh"]

    assert examples
    for script, output in examples:
        assert TIME.sub("", shell(script, tmp_path)) == TIME.sub("", output)
    [program] = [text for kind, text in BLOCKS if kind == "python"]
    monkeypatch.chdir(tmp_path)
    exec(program, {})
