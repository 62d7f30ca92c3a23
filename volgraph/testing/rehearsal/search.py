"""`rehearse`: run every situation on a spec, and search for the options that clear its findings."""

import errno
import os
import tempfile
import time
from collections.abc import Collection, Iterable, Mapping, Sequence
from itertools import zip_longest
from pathlib import Path

import attrs

from volgraph.errors import StrPath
from volgraph.graph import Translator, host, status
from volgraph.graph.status.text import counted
from volgraph.opening import SCHEME, SPEC_TEXT, YAML
from volgraph.translators.common.encryption import new_key_file
from volgraph.volspec import Dialect, Params, Spec, load, parse

from .deployment import Deployment, deploy
from .remedies import Changes, candidates
from .report import READABLE, Finding, Rehearsal, Row
from .situations import SITUATIONS, Case
from .stage import SAFETY, Column, Run, perform

SECONDS = 50.0
TABLE_SHARE = 0.7
"""The part of the time that the table may take if remedies are wanted too."""


def rehearse(
    spec: StrPath | Spec,
    *,
    situations: Collection[str] | None = None,
    allow: Collection[str] = (),
    remedies: bool = True,
    seconds: float = SECONDS,
    seed: int = 0,
    top: str | None = None,
    params: Params | None = None,
    types: Mapping[str, type[Translator]] | None = None,
    dialect: Dialect = "modern",
) -> Rehearsal:
    """Simulate failures of a spec's servers and disks, and return what the volume survived.

        print(testing.rehearse("photos.vol"))

    `spec` is a path, the text of a spec, or a `Spec`. None of its bricks, servers, buckets or key files is opened.

    - `situations`: the rows to run, such as `["silent"]`. The default is all that apply to the spec.
    - `allow`: the installed plugins that may run, by type or scheduler name. The classes in `types` may run too. A
      storage plugin never runs, and any other plugin raises `SpecError` without being imported.
    - `remedies`: whether to search for options that clear each finding.
    - `seconds`: the real time after which no further run starts. Each situation runs at least once.
    - `seed`: selects the network delays and the order of tasks.
    - `top`, `params`, `types`, `dialect`: as for `volgraph.open`.

    Findings raise nothing. Raise EROFS if the volume accepts no write even without a fault.
    """
    if isinstance(situations, str) or isinstance(allow, str):
        raise TypeError("situations and allow are lists of names")
    if unknown := set(situations or ()) - SITUATIONS.keys():
        raise ValueError(f"unknown situation {min(unknown)!r}: choose from {', '.join(SITUATIONS)}")
    began, parsed = time.monotonic(), _read(spec, params, dialect)
    with tempfile.TemporaryDirectory(prefix="volgraph-") as directory:
        key_file = Path(directory, "key")
        key_file.write_bytes(new_key_file())
        search = _Search(deploy(attrs.evolve(parsed, top=top or parsed.top), types or {}, allow, str(key_file)), seed)
        search.check_baseline()
        search.deadline = began + seconds * (TABLE_SHARE if remedies else 1)
        rows = search.table([name for name in SITUATIONS if situations is None or name in situations])
        search.deadline = began + seconds
        if remedies:
            search.find_remedies(rows)
    return Rehearsal(rows, search.reruns, search.not_simulated, search.deployment.weaker_rules)


def _read(spec: StrPath | Spec, params: Params | None, dialect: Dialect) -> Spec:
    """Unlike `volgraph.open`, do not link a spec with syntax errors to find more: that would import its plugins."""
    if not isinstance(spec, Spec | str | bytes | os.PathLike):
        raise TypeError(f"rehearse takes a path, the text of a spec or a Spec, not {spec!r:.80}")
    if isinstance(spec, str) and spec.startswith(SCHEME):
        save = status.Remedy("save the output of `volgraph show --format vol URL`, and rehearse that file")
        raise status.refusal(errno.EINVAL, f"{spec}: a rehearsal connects to no server, so it fetches no spec", save)
    if isinstance(spec, str) and SPEC_TEXT.search(spec):
        return parse(spec, params=params, dialect=dialect, format="yaml" if YAML.search(spec) else "vol")
    return spec if isinstance(spec, Spec) else load(host.fsdecode(spec), params=params, dialect=dialect)


class _OutOfTime(Exception):
    pass


class _Search:
    def __init__(self, deployment: Deployment, seed: int) -> None:
        self.deployment, self.seed = deployment, seed
        self.deadline = 0.0
        self.not_simulated = list(deployment.not_simulated)
        self._cases = {name: list(situation.cases(deployment)) for name, situation in SITUATIONS.items()}
        self._runs: dict[Case, Run] = {}
        self._reruns: dict[tuple[str, Case], Run] = {}

    @property
    def reruns(self) -> int:
        return len(self._reruns)

    def check_baseline(self) -> None:
        """Refuse a volume that takes no write, whose table would look safe. Note the disks that get no file."""
        run = self._run(self._cases["healthy"][0])
        if not run.has_written:
            fact = f"{self.deployment.spec.filename}: the volume accepts no write, even without a fault"
            below = status.Remedy("if a node refuses writes on purpose, name the volume below it with --top")
            raise status.refusal(errno.EROFS, f"{fact} ({run.findings[Column.WRITABLE].wrong})", below)
        if run.unused:
            self.not_simulated.append(f"files on {', '.join(run.unused)}: no test file was found there")

    def table(self, names: Sequence[str]) -> dict[str, Row]:
        """Run the situations in turns, so that a lack of time shortens the longest rows."""
        for turn, cases in enumerate(zip_longest(*(self._cases[name] for name in names))):
            for case in filter(None, cases):
                if not turn or time.monotonic() < self.deadline:
                    self._run(case)
        rows = {name: self._row(name) for name in names if self._cases[name]}
        if skipped := sum(row.planned - row.runs for row in rows.values()):
            self.not_simulated.append(f"{counted(skipped, 'run')}, for lack of time: raise --seconds")
        return rows

    def _run(self, case: Case) -> Run:
        if case not in self._runs:
            self._runs[case] = perform(self.deployment, case, self.seed)
        return self._runs[case]

    def _runs_of(self, name: str) -> list[Run]:
        return [self._runs[case] for case in self._cases[name] if case in self._runs]

    def _row(self, name: str) -> Row:
        runs, findings = self._runs_of(name), dict[str, Finding]()
        slowest_first = sorted(runs, key=lambda run: -run.stall)
        for column in Column:
            if bad := [run for run in (slowest_first if column is Column.STALL else runs) if column in run.findings]:
                findings[column.value] = Finding([run.case.title for run in bad], bad[0].findings[column])
        stall, failed_reads = slowest_first[0].stall, sum(run.failed_reads for run in runs)
        row = Row(SITUATIONS[name].title, len(runs), len(self._cases[name]), stall, failed_reads, findings)
        if refused := [(run.case.title, run.refused_write) for run in runs if run.refused_write]:
            row.refused_writes = Finding([title for title, _ in refused], refused[0][1])
        return row

    # --- remedies -----------------------------------------------------------------------------------------------------

    def find_remedies(self, rows: Mapping[str, Row]) -> None:
        try:
            for column in (*SAFETY, Column.STALL, Column.WRITABLE):
                for name, row in rows.items():
                    if finding := row.findings.get(column):
                        finding.remedy, finding.costs = self._remedy(name, column)
        except _OutOfTime:
            self.not_simulated.append("other options for some findings, for lack of time: raise --seconds")

    def _remedy(self, name: str, column: Column) -> tuple[Changes, list[str]]:
        """Return the first change that clears a cell and endangers no data, and what it makes worse."""
        bad_first = [run.case for run in sorted(self._runs_of(name), key=lambda run: column not in run.findings)]
        for changes, changed in candidates(self.deployment, column):
            reruns = (self._rerun(changes, changed, case) for case in bad_first)
            if all(run.has_written and column not in run.findings for run in reruns):
                worse = self._worsened(changes, changed, [*bad_first, *self._cases["fails"]])
                if worse.isdisjoint(SAFETY):
                    return changes, sorted(worse)
        return {}, []

    def _worsened(self, changes: Changes, changed: Deployment, cases: Iterable[Case]) -> set[str]:
        worse = set[str]()
        for case in cases:
            after, before = self._rerun(changes, changed, case), self._run(case)
            worse |= {column.value for column in after.findings if column not in before.findings}
            if after.failed_reads > before.failed_reads:
                worse.add(READABLE)
        return worse

    def _rerun(self, changes: Changes, changed: Deployment, case: Case) -> Run:
        key = repr(changes), case
        if key not in self._reruns:
            if time.monotonic() >= self.deadline:
                raise _OutOfTime
            self._reruns[key] = perform(changed, case, self.seed)
        return self._reruns[key]
