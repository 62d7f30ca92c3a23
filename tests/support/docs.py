"""Read the examples and the expected output in a docs page."""

import re

from tests.support.paths import ROOT

FENCE = re.compile(r"^```(\w*)\n(.*?)^```$", re.MULTILINE | re.DOTALL)


def code_blocks(page):
    """Return the language and the text of each code block. `page` is relative to the checkout."""
    return FENCE.findall((ROOT / page).read_text("utf-8"))


def section(page, heading=""):
    """Return the text below a second-level heading of a page in docs, or by default the whole page."""
    text = (ROOT / "docs" / page).read_text("utf-8")
    return text.split(f"\n## {heading}\n")[1].split("\n## ")[0] if heading else text


def contains_excerpt(excerpt, output):
    """Return whether `output` contains `excerpt`, in which a line `...` stands for any lines."""
    parts = [re.escape(part.strip("\n")) for part in re.split(r"^\.\.\.$", excerpt, flags=re.MULTILINE)]
    return re.search(".*".join(parts), output, re.DOTALL)


def without_contract_count(text):
    """Remove the number of contracts, so that a page need not change with each new one."""
    return re.sub(r"\d+ contracts", "contracts", text)
