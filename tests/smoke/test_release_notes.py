"""Only docs/upgrading.md discusses earlier releases. The other pages state the present."""

import re

from tests.support.paths import ROOT

EARLIER_RELEASE = re.compile(
    r"(?<![\w.-])0\.\d+\.0(?!\.?\d)"  # a version, but not a part of an IP address or a file name
    r"|\b(?:earlier|older|previous|first)\s+releases?\b"
    r"|\bolder\s+(?:servers?|clients?|volgraph)\b"
    r"|\bversions?\s+of\s+volgraph\b",
    re.IGNORECASE,
)
EXEMPT = {"upgrading.md", "CONTRIBUTING.md"}  # the latter describes the compatibility tests


def test_only_the_upgrading_page_mentions_earlier_releases() -> None:
    pages = [*ROOT.glob("*.md"), *ROOT.glob("docs/**/*.md"), *ROOT.glob("[be]*/README.md")]
    mentions = [
        f"{page.relative_to(ROOT)}: {mention}"
        for page in pages
        if page.name not in EXEMPT
        for mention in EARLIER_RELEASE.findall(page.read_text("utf-8"))
    ]

    assert mentions == []
