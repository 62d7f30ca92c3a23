"""The home page, the tutorial and the installation page do what they show."""

import errno
import re
import tomllib

import pytest

import volgraph
from tests.support.docs import code_blocks
from tests.support.paths import ROOT


def test_home_page_shows_the_first_example_of_the_readme():
    assert code_blocks("docs/index.md") == code_blocks("README.md")[:1]


def test_tutorial_runs_as_printed(reader, tmp_path):
    reader.follow((ROOT / "docs/guide/tutorial.md").read_text())

    assert reader.contents("note.txt", *"abc") == {"noted\n"}

    for brick in "bc":
        (tmp_path / brick).rename(tmp_path / f"unplugged-{brick}")
    with pytest.raises(OSError) as refused, volgraph.open_sync(tmp_path / "mirror.vol") as vol:
        vol.write_text("/alone.txt", "alone\n")
    assert refused.value.errno == errno.ENOTCONN


def test_installation_page_lists_every_extra_for_users():
    extras = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]["optional-dependencies"]
    listed = re.findall(r"(?m)^\| `(\w+)`", (ROOT / "docs/guide/install.md").read_text())

    assert set(listed) == set(extras) - {"programs", "dev", "docs"}


def test_glossary_has_only_terms_that_other_pages_for_users_use():
    pages = [*ROOT.glob("docs/guide/*.md"), *ROOT.glob("docs/reference/**/*.md")]
    texts = {page: page.read_text().lower() for page in pages}
    terms = re.findall(r"(?m)^\| (.+?) \|", texts.pop(ROOT / "docs/reference/glossary.md"))[1:]
    others = "".join(texts.values())

    assert terms
    assert [term for term in terms if not re.search(rf"\b{term}s?\b", others)] == []


def test_guides_stay_short():
    words = {page.name: len(page.read_text().split()) for page in ROOT.glob("docs/guide/*.md")}

    assert {name: count for name, count in words.items() if count > 1500} == {}
    assert 0 < sum(words.values()) <= 21_000, "move corner cases to the reference"
