"""The health of a graph or a spec as data, so that tests need not match sentences."""

import json

from tests.support.commands import command
from volgraph import Health
from volgraph.admin import admin_of
from volgraph.admin.health import judge
from volgraph.graph.status import SpecWords


async def health_of(graph, spec="SPEC", options=()):
    """Return the health of a running graph, which may be down."""
    return judge(await admin_of(graph).status(), SpecWords(spec, options))


def status(*argv, cwd="."):
    """Run `volgraph status` with these arguments, and return the health that it prints."""
    done = command("status", "--format", "json", *map(str, argv), cwd=cwd)
    assert done.stdout, done.stderr
    return Health.from_json(json.loads(done.stdout))


def findings(health):
    """Return the code and the node of each finding."""
    return [(str(finding.code), finding.node) for finding in health.findings]


def commands(health):
    """Return the suggested command lines."""
    return [each.line for each in health.commands]


def printed_commands(output):
    """Return the command lines in the hints of a command's output."""
    hints = [line.partition(", run")[2] for line in output.splitlines() if line.lstrip().startswith("hint: ")]
    return [hint.partition(": ")[2] for hint in hints if hint]
