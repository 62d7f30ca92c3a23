"""The tables of docs/design/ list the rules and on-disk keys that afr's code defines."""

import re

from tests.support.paths import ROOT
from volgraph.translators.cluster.afr.blame.reconcile.entry import Rule
from volgraph.translators.cluster.afr.mirror import changelog, superblock


def rows(page, heading):
    """Return the cells of each table row under a heading that begins with code, without backticks."""
    sections = re.split(r"^#+ (.+)\n", (ROOT / "docs/design" / page).read_text(), flags=re.MULTILINE)
    lines = sections[sections.index(heading) + 1].splitlines()
    return [[cell.strip(" `") for cell in line.split("|")[1:-1]] for line in lines if line.startswith("| `")]


def keys_by_field(heading):
    return {
        field: key if key.startswith("trusted.") else f"trusted.afr.{key}"
        for key, field, _ in rows("replication.md", heading)
    }


def test_every_entry_rule_has_one_row():
    assert sorted(row[0] for row in rows("healing.md", "Directory entries")) == sorted(rule.name for rule in Rule)


def test_changelog_table_has_every_key():
    of_replica = changelog.Field.PENDING, changelog.Field.MOVED
    keys = {field.name: field.key("REPLICA" if field in of_replica else "AFR") for field in changelog.Field}

    assert keys_by_field("Changelog") == {**keys, "": changelog.DEFAULT_DIRTY_KEY}


def test_superblock_table_has_every_key():
    keys = {field.name: field.key("AFR.N" if field is superblock.GENERATIONS else "AFR") for field in superblock.FIELDS}

    assert keys_by_field("Superblock") == keys
