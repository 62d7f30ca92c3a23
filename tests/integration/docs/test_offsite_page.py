"""The examples in docs/guide/offsite.md do what the page shows."""

from tests.support.commands import shell
from tests.support.docs import code_blocks

BLOCKS = code_blocks("docs/guide/offsite.md")


def test_the_commands_print_what_is_shown(tmp_path):
    [spec] = [text for _, text in BLOCKS if text.startswith("# home.vol")]
    (tmp_path / "home.vol").write_text(spec)
    examples = [(text, BLOCKS[at + 1][1]) for at, (kind, text) in enumerate(BLOCKS) if kind == "sh"]

    assert examples
    for script, output in examples:
        assert shell(script, tmp_path) == output
