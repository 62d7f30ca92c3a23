"""Only docs/upgrading.md and the changelog discuss earlier releases. The other pages state the present."""

import re

import volgraph
from tests.support.paths import ROOT

EARLIER_RELEASE = re.compile(
    r"(?<![\w.-])0\.\d+\.0(?!\.?\d)"  # a version, but not a part of an IP address or a file name
    r"|\b(?:earlier|older|previous|first)\s+releases?\b"
    r"|\bolder\s+(?:servers?|clients?|volgraph)\b"
    r"|\bversions?\s+of\s+volgraph\b",
    re.IGNORECASE,
)
EXEMPT = {"upgrading.md", "CHANGELOG.md", "CONTRIBUTING.md"}  # the last describes the compatibility tests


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
    assert [line for line in lines[1:] if line and not line.startswith(("#", "- "))] == []
