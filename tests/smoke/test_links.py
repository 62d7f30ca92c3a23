"""The links, anchors and paths in all pages exist, and the site's navigation lists every page of the manual."""

import re
from collections import Counter
from pathlib import Path

import pytest

from tests.support.paths import ROOT

MANUAL = sorted(ROOT.glob("docs/**/*.md"))
PAGES = sorted([*ROOT.glob("*.md"), *MANUAL, *ROOT.glob("[be]*/README.md")])
SOURCE = ("graph", "translators", "volgraph", "volspec")

each_page = pytest.mark.parametrize("page", PAGES, ids=lambda page: str(page.relative_to(ROOT)))


def prose_of(page: Path) -> str:
    return re.sub(r"^ *```.*?^ *```", "", page.read_text(), flags=re.MULTILINE | re.DOTALL)


def anchors_of(page: Path) -> set[str]:
    """Return the anchors that GitHub and the site both give to the headings. They number repeated ones differently."""
    headings = re.findall(r"^#+ (.+)$", prose_of(page), re.MULTILINE)
    return {re.sub(r"[^\w -]", "", heading).lower().replace(" ", "-") for heading in headings}


def exists(link: str, page: Path) -> bool:
    path, _, anchor = link.partition("#")
    target = page.parent / path if path else page
    return target.is_file() and (not anchor or anchor in anchors_of(target))


@each_page
def test_doc_links_resolve_to_existing_files_and_headings(page: Path) -> None:
    links = re.findall(r"\]\(([^)\s]+)\)", prose_of(page))

    assert [link for link in links if "://" not in link and not exists(link, page)] == []


@each_page
def test_repository_paths_mentioned_in_docs_exist(page: Path) -> None:
    directories = "|".join(("benchmarks", "docs", "examples", "tests", *SOURCE))
    named = re.findall(rf"`((?:{directories})/[\w/*.-]*)`", page.read_text())

    assert [path for path in named if not any(ROOT.glob(path))] == []


def test_pages_for_users_do_not_rely_on_those_for_contributors() -> None:
    for_users = [page for page in MANUAL if page.parent.name != "design" and page.name != "architecture.md"]
    linking = {page.name for page in for_users if re.search(r"\]\([./]*(design/|architecture\.md)", prose_of(page))}

    assert linking == {"index.md", "features-cipher.md"}  # the contents, and a format that invites review


def test_site_navigation_lists_every_page_once() -> None:
    listed = re.findall(r"^ +- (?:.+: )?(?!repository/)(\S+\.md)$", (ROOT / "mkdocs.yml").read_text(), re.MULTILINE)

    assert Counter(listed) == Counter(str(page.relative_to(ROOT / "docs")) for page in MANUAL)


def test_doc_pages_mentioned_in_code_exist() -> None:
    files = [file for top in (*SOURCE, "tests", "benchmarks") for file in (ROOT / top).rglob("*.py")]
    files += [file for file in (ROOT / "examples").rglob("*") if file.suffix in (".py", ".vol", ".sh", ".service")]
    named = {(page, file.name) for file in files for page in re.findall(r"\bdocs/[\w/-]+\.md", file.read_text())}

    assert sorted(each for each in named if not (ROOT / each[0]).is_file()) == []


def test_packages_mentioned_in_architecture_page_exist() -> None:
    text = (ROOT / "docs/architecture.md").read_text()
    named = re.findall(r"`([a-z/]+/)`", text)
    packages = [f"/{path.parent.relative_to(ROOT)}/" for top in SOURCE for path in (ROOT / top).rglob("__init__.py")]

    assert [name for name in named if not any(path.endswith(f"/{name}") for path in packages)] == []


def test_no_page_or_hint_installs_volgraph_from_an_index() -> None:
    files = [*PAGES, *(file for top in SOURCE for file in (ROOT / top).rglob("*.py"))]
    without_url = re.compile(r"""pipx? install ["']?volgraph(?!(\[[\w,]+\])? @ git\+)""")

    assert [file for file in files if without_url.search(file.read_text())] == []
