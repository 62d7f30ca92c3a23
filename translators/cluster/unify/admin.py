"""The control plane of a unify: what `status`, `heal`, `drain` and `balance` call."""

from __future__ import annotations

import errno
from collections.abc import Iterator

from volgraph.graph import State
from volgraph.graph.admin import Diagnosable, Refused
from volgraph.graph.status import Code, Problem
from volgraph.graph.status.diagnosis import causes

from . import problems
from .maintenance.drain import rescuable_disk
from .members import Members


class UnifyAdmin(Diagnosable):
    """Implements the protocols of `volgraph.graph.admin` for one unify."""

    def __init__(self, members: Members) -> None:
        self._members = members

    # --- status -------------------------------------------------------------------------------------------------------

    def diagnose(self) -> list[Problem]:
        """Quarantines come first, as the namespace cannot be rebuilt until they are resolved."""
        members = self._members
        found = [quarantine.problem(name) for name, quarantine in members.kept_out.items()]
        if members.namespace.state is not State.UP and Code.BLANK in [each.code for each in causes(members.namespace)]:
            found.append(problems.blank_namespace(members.namespace.name))
        if members.unify.state is State.UP:
            found += [*self._verification_errors(), *self._disk_problems(), *self._file_problems()]
        return found

    def _verification_errors(self) -> Iterator[Problem]:
        """Yield why the members failed their last verification, unless one was merely offline."""
        verification = self._members.looking
        try:
            if verification is not None and verification.settled:
                verification.result()
        except Refused as error:
            yield error.problem
        except OSError as error:
            if error.errno == errno.EIO:
                yield Problem("unverified", self._members.name, str(error.filename or error.strerror))

    def _disk_problems(self) -> Iterator[Problem]:
        members = self._members
        for child in members.children:
            reasons = () if child.state is State.UP else causes(child)
            if codes := [reason.code for reason in reasons if reason.code in (Code.BLANK, Code.REPLACED)]:
                yield problems.new_disk(codes[0], child.name)
            if child.name in members.emptied:
                yield problems.drained(members.name, child.name)
                continue
            if rescuable_disk(members, child):
                yield problems.read_only_disk(members.name, child.name)
            if child.name in members.draining:
                yield problems.draining(members.name, child.name)
        yield from map(problems.left_out, sorted(members.left_out))

    def _file_problems(self) -> Iterator[Problem]:
        members = self._members
        if members.may_have_lost:
            yield problems.lost_files(members.name)
        if members.may_have_duplicates:
            yield problems.duplicate_files(members.name)
        if members.has_too_few_copies:
            yield problems.too_few_replicas(members.name)
