"""Every list of limits in the manual is ranked, and can be reached from docs/limits.md."""

import re

import pytest

from tests.support.paths import ROOT

DOCS = ROOT / "docs"
EFFECTS = ["loses data", "stale data", "only fails"]
PROTOCOLS = ["any", "strict", "blame"]
SECTIONS = {
    page.relative_to(DOCS).as_posix(): found[1]
    for page in sorted(DOCS.rglob("*.md"))
    if page.parent.name != "design"  # a design page links to the reference for its limits
    and (found := re.search(r"^## Limits\n(.*?)(?=^## |\Z)", page.read_text(), re.MULTILINE | re.DOTALL))
}


@pytest.mark.parametrize("page", SECTIONS)
def test_limits_are_labelled_and_the_worst_come_first(page):
    heading, *rows = re.findall(r"^\| (.+?) \| (.+?) \|", SECTIONS[page], re.MULTILINE)
    ranks = [(EFFECTS.index(effect), PROTOCOLS.index(protocol)) for effect, protocol in rows]

    assert heading == ("effect", "protocol")
    assert ranks == sorted(ranks)
    assert not re.search(r"^(- |#)", SECTIONS[page], re.MULTILINE), "every limit belongs in the table"


def test_limits_page_opens_with_one_screen():
    opening = (DOCS / "limits.md").read_text().partition("\n## ")[0]

    assert len(opening.splitlines()) <= 24


def test_limits_page_links_to_every_list():
    overview = (DOCS / "limits.md").read_text()

    assert "reference/translators/cluster-afr.md" in SECTIONS
    assert [page for page in SECTIONS if f"({page}#limits)" not in overview] == []


def test_limits_of_the_blame_rules_are_on_their_own_pages():
    pages = [page for page, text in SECTIONS.items() if "| blame |" in text]

    assert pages == ["reference/blame-rules/mirrors.md", "reference/blame-rules/trees.md", "reference/glusterfs.md"]
