"""`heal --until-healthy`: heal and wait until the next server of a rolling restart can be stopped.

Each check and each heal opens the volume again. The command therefore reaches a server as soon as it listens, survives
the exit of the bricks' owner, and is never itself a client that has yet to reconnect.
"""

import argparse
import os
import sys
import threading
from collections.abc import Iterator, Sequence

import anyio

from volgraph.graph import host
from volgraph.graph.healing import HealReport
from volgraph.graph.status import Code, Impact, Problem, remedies_of
from volgraph.graph.status.text import lines
from volgraph.graph.status.tree import NodeStatus, below_filters, nodes_of, with_served
from volgraph.volspec.problem import printable
from volgraph.volspec.reading import SCHEME

from ..admin import admin_of, without_self_heal
from ..admin.dry_run import as_dry_run
from ..admin.health import Health, judge
from ..opening import entered
from .common import describe, linked, report, run, words_of

POLL_SECONDS = 1.1
"""The pause between checks. It exceeds the second for which a server caches its status."""
EXIT_SECONDS = 2.0
"""How long after the timeout the volume may take to close."""
FAILURES_SHOWN = 5

BLOCKING_NOTICES = (Code.UNCHECKED, Code.NOT_IN_USE)
"""Findings that are waited for even as notices, which leave the verdict healthy."""
NOT_HEALABLE = {Code.OFFLINE, Code.MAY_BE_NEWER, Code.CERTIFICATE_EXPIRED, *BLOCKING_NOTICES}


def obstacles(health: Health) -> list[Problem]:
    """Return the findings that make it unsafe to stop a server."""
    return [each for each in health.findings if each.impact is not Impact.NOTICE or each.code in BLOCKING_NOTICES]


def stop_warnings(tree: NodeStatus, where: str = "") -> Iterator[str]:
    """Yield a warning for each replica that may not stop although the volume is healthy, also behind servers."""
    for node in nodes_of(tree):
        if node.is_mirror and node.required is None:
            yield f"{node.name}{where} does not report which of its replicas may stop"
        for child in node.children:
            if child.name in (node.required or ()):
                replica = f"{child.name} ({server})" if (server := below_filters(child).server) else child.name
                yield f"do not stop replica {replica}: {node.name}{where} would lose its quorum or access to files"
        if node.behind is not None:
            yield from stop_warnings(node.behind, f" at the server of {node.name}")


class HealthWait:
    """One run of the command."""

    def __init__(self, args: argparse.Namespace, spec: str) -> None:
        self._args, self._spec = args, words_of(args, spec)
        self._timeout: float = args.until_healthy
        self._connect_seconds = min(args.wait, self._timeout / 3)  # leaves time to report which server is silent
        self._outstanding: Sequence[Problem] = [self._problem("the first check has not finished")]
        self._heal_failures: Sequence[Problem] = ()
        self._healed = 0
        self._has_healed = self._needs_scrub = False
        self._warnings: Sequence[str] = ()

    def run(self) -> int:
        """Wait, print the outcome, and return the exit status."""
        watchdog = threading.Timer(min(self._timeout + EXIT_SECONDS, threading.TIMEOUT_MAX), self._abort)
        watchdog.daemon = True
        watchdog.start()
        try:
            status: int = run(self._within_timeout)
        finally:
            watchdog.cancel()
        return status

    def _abort(self) -> None:
        """Exit without closing the volume, which would wait for the calls in flight to a frozen server or disk.

        To the bricks this is a killed healer, whose work the next heal resumes.
        """
        try:
            self._report_timeout()
        finally:
            os._exit(1)

    async def _within_timeout(self) -> int:
        with anyio.move_on_after(self._timeout):
            if not self._spec.name.startswith(SCHEME):
                await linked(self._args, self._spec.name)  # waiting would not fix a mistyped name
            if await self._wait():
                print(f"healthy: every replica is online and current ({self._healed:,} healed)", flush=True)
                for warning in self._warnings:
                    print(printable(f"warning: {warning}"), file=sys.stderr)
                return 0
            self._report("not healthy: a conflict needs your decision")
            return 1
        self._report_timeout()
        return 1

    async def _wait(self) -> bool:
        """Return True after two consecutive clean checks, or False for a conflict that a heal has left.

        One check is not enough, because it reads the changelog before it asks about the clients. In between, a client
        may write without a replica and then reconnect. Changes in flight on all replicas blame none of them, so a
        volume that is written continuously passes.
        """
        was_clean = left_conflicts = False
        while True:
            is_up = await self._check()
            codes = {problem.code for problem in self._outstanding}
            if not codes:
                if was_clean:
                    return True
                self._outstanding, self._heal_failures = [self._problem("the second check has not finished")], ()
            if left_conflicts and Code.CONFLICTS in codes:
                return False
            was_clean, left_conflicts = not codes, False
            if is_up and codes - NOT_HEALABLE:
                result = await self._heal(verify=self._needs_scrub)
                # An offline replica may have the version that settles a conflict.
                left_conflicts = bool(result.split_brain) and Code.OFFLINE not in codes
            await anyio.sleep(POLL_SECONDS)

    async def _check(self) -> bool:
        """Update the outstanding problems, and return whether the volume is up."""
        try:
            own = as_dry_run(await linked(self._args, self._spec.name))
            async with entered(own, self._connect_seconds, brief=True) as graph:
                health = judge(await admin_of(graph).status(), self._spec)
                self._outstanding, self._warnings = obstacles(health), list(stop_warnings(health.tree))
                # A heal suffices for a strict mirror. Under the blame rules, only a scrub ends the suspect state.
                has_suspect = any(node.has(Code.SUSPECT) for node in with_served(health.tree))
                self._needs_scrub = has_suspect and self._has_healed
        except OSError as error:
            self._outstanding = [Problem(Code.UNCHECKED, self._spec.name, describe(error), (*remedies_of(error),))]
            return False
        return health.tree.is_up

    async def _heal(self, verify: bool) -> HealReport:
        """Heal once, since no other healer may be running. Only a check decides whether that was enough."""
        self._heal_failures = [*self._heal_failures, self._problem("a heal has not finished")]
        try:
            own = without_self_heal(await linked(self._args, self._spec.name))
            async with entered(own, self._connect_seconds, brief=True) as graph:
                result = await admin_of(graph).heal(verify=verify, rate=self._args.rate)
        except OSError as error:
            self._heal_failures = [self._problem(f"the last heal failed: {describe(error)}")]
            return HealReport()
        self._healed += len(result.healed)
        self._has_healed = not result.pending
        self._heal_failures = [
            self._problem(f"cannot heal {host.fsdecode(item.path or item.gfid.text)}: {item.reason}")
            for item in result.failed[:FAILURES_SHOWN]
        ]
        return result

    def _problem(self, message: str) -> Problem:
        return Problem(Code.UNCHECKED, self._spec.name, message)

    def _report_timeout(self) -> None:
        self._report(f"not healthy after {self._timeout:g} s")

    def _report(self, outcome: str) -> None:
        report(f"{self._spec.name}: {outcome}; do not stop another server")
        print(*lines(*self._outstanding, *self._heal_failures, spec=self._spec), sep="\n", file=sys.stderr, flush=True)
