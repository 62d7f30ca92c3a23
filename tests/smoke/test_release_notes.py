"""Only the changelog discusses earlier releases. The other pages state the present."""

import re

import volgraph
from tests.support.paths import ROOT
from tests.support.releases.checkouts import COMMITS

EARLIER_RELEASE = re.compile(
    r"(?<![\w.-])0\.\d+\.0(?!\.?\d)"  # a version, but not a part of an IP address or a file name
    r"|\b(?:earlier|older|previous|first)\s+releases?\b"
    r"|\bolder\s+(?:servers?|clients?|volgraph)\b"
    r"|\bversions?\s+of\s+volgraph\b",
    re.IGNORECASE,
)
EXEMPT = {"CHANGELOG.md", "CONTRIBUTING.md"}  # the latter states what a release promises


def test_only_the_release_notes_mention_earlier_releases() -> None:
    pages = [*ROOT.glob("*.md"), *ROOT.glob("docs/**/*.md"), *ROOT.glob("[be]*/README.md")]
    mentions = [
        f"{page.relative_to(ROOT)}: {mention}"
        for page in pages
        if page.name not in EXEMPT
        for mention in EARLIER_RELEASE.findall(page.read_text("utf-8"))
    ]

    assert mentions == []


def test_changelog_starts_with_this_version_and_has_one_line_for_each_change() -> None:
    lines = (ROOT / "CHANGELOG.md").read_text("utf-8").partition("\n## ")[2].splitlines()

    assert lines[0].split()[0] == volgraph.__version__
    assert [line for line in lines[1:] if line and not line.startswith(("#", "**", "- "))] == []


def test_each_release_opens_with_its_upgrade_steps_and_has_its_stored_data_tested() -> None:
    sections = re.findall(r"^## (\S+).*\n\n(.*)", (ROOT / "CHANGELOG.md").read_text("utf-8"), re.MULTILINE)
    current, *released = (version for version, _ in sections)

    assert {first_line for _, first_line in sections} == {"### Upgrade"}
    assert set(released) <= COMMITS.keys()
    assert current not in COMMITS
