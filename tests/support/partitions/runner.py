"""Run the workloads on three client processes and three server processes, inject faults, and check the history.

In a tree, each of the three servers is a site that relays to several leaf servers, which are the replicas.

A fault lasts until every client that reaches a majority has made progress in every workload, so a slow machine makes a
run longer but not weaker. The seed determines the faults, but not the timing.
"""

import itertools
import json
import os
import random
import subprocess
import sys
import time
from collections import Counter, defaultdict
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import NamedTuple

import attrs

import volgraph
from tests.support.forked.process import start_python
from tests.support.gluster.mounts import abort
from tests.support.partitions.availability import Availability, judge_failures, measure
from tests.support.partitions.checks import Anomaly, check, check_bricks
from tests.support.partitions.cluster import clients_spec, mirror_spec, volume_block
from tests.support.partitions.faults import ALL_FAULTS, SINGLE_OUTAGES
from tests.support.partitions.history import History, Recorder
from tests.support.partitions.relay import LOOPBACK, Relay
from tests.support.partitions.replicas import REPLICAS, active_replicas, all_replicas, replicas_by_server
from tests.support.partitions.workloads import (
    DIRECTORIES,
    INITIAL_FILES,
    MOUNT_WORKLOADS,
    WORKLOADS,
    is_served,
    value_in,
)
from tests.support.paths import ROOT
from tests.support.scenarios.serving import ServerProcess
from tests.support.waiting import HANG_SECONDS
from volgraph.testing.simulation.progress import Downtime

PING_TIMEOUT = 2
LOCK_GRACE = 3
POLL_SECONDS = 0.03
LOCK_FREE = "lock-free reads"


@attrs.frozen
class Plan:
    """A run injects each of `faults` once, in a random order, and repeats that for `seconds` and `min_faults`."""

    seed: int
    seconds: float = 0
    min_faults: int = 1
    faults: tuple[str, ...] = SINGLE_OUTAGES
    workloads: tuple[str, ...] = tuple(WORKLOADS)  # the counter's lock also refreshes the state of other files
    strict_reads: bool = False  # under the blame rules
    strict_writes: bool = False
    progress: bool = False  # a call with a majority may fail only where the strict protocol allows it
    options: tuple[str, ...] = ()  # further afr options
    mount: tuple[str, ...] | None = None  # if set, the clients work through mounts with these flags
    wait_for_heal: bool = True  # after each fault, as the blame rules need; otherwise after each repetition
    planted_bug: str | None = None  # `module:function` of a context manager that patches each client process
    leaves: int = 0  # if set, the mirror is a tree with that many leaves at each site, which needs `strict_writes`
    ping_timeout: float | None = PING_TIMEOUT  # None leaves that and the lease at their defaults, as a deployment does
    is_pair: bool = False  # see `pair.py`

    @property
    def seconds_max(self):
        """The limit of each wait. Under split views, each change of owner recovers a site's leaves in turn."""
        return HANG_SECONDS * max(self.leaves, 1)

    @property
    def reads_strictly(self):
        return self.strict_writes or self.strict_reads


class Summary(NamedTuple):
    faults: int
    counts: Counter  # calls and faults, by (kind, outcome); reads also by (`LOCK_FREE`, kind)
    availability: Availability
    exemptions: Counter  # with `progress`, the failed calls by `Exemption`


class Violation(AssertionError):
    def __init__(self, anomalies):
        super().__init__("\n".join(f"{code}: {evidence}" for code, evidence in anomalies[:10]))
        self.codes = {each.code for each in anomalies}


def replica_ports(plan, endpoints):
    """Return the port of each replica. `endpoints` has a server or a link for each of the clients' servers."""
    behind = replicas_by_server(plan.leaves)
    return {name: endpoints[server].port for server in behind if server in endpoints for name in behind[server]}


class ClientProcess:
    """A client and its links. Each start gives it a new `name`, for its history and its log."""

    def __init__(self, plan, directory, label, links, options, environment=()):
        self.links, self._plan, self._directory = links, plan, directory
        self._environment = {**os.environ, **dict(environment)}
        self._names = (f"{label}{number}" for number in itertools.count())
        self._spec = directory / f"{label}.vol"
        self._spec.write_text(mirror_spec(replica_ports(plan, links), *options, ping=plan.ping_timeout))
        self.start()

    def start(self):
        self.name = next(self._names)
        history = self._directory / "history" / f"{self.name}.jsonl"
        plan = json.dumps(attrs.asdict(self._plan))
        command = [sys.executable, "-m", "tests.support.partitions.client", self._spec, history, plan]
        with (self._directory / f"{self.name}.log").open("wb") as log:
            streams = {"stdin": subprocess.PIPE, "stderr": log}
            self.process = start_python(command, bufsize=0, cwd=ROOT, env=self._environment, **streams)

    def kill(self):
        if self.process is not None:
            with self.process:
                self.process.kill()
                if self._plan.mount is not None:
                    abort(self._directory / self.name)
            self.process = None


class Run(ExitStack):
    def __init__(self, plan, directory):
        super().__init__()
        self.plan, self.directory, self.rng = plan, directory, random.Random(plan.seed)
        self.servers, self.clients, self.replicas = {}, [], all_replicas(plan.leaves)
        self.leaf_links = {}  # in a tree, the link from its site to each leaf
        self.faults = 0
        self.periods = defaultdict(list)  # for each client, the times of the faults that left it a majority
        self._period_start = None
        self.downtimes, self.exemptions = [], Counter()
        (directory / "history").mkdir()
        self.history = History(directory / "history")
        self.record = Recorder(directory / "history" / "runner.jsonl", "runner")

    def start(self):
        for name in self.replicas:
            self.start_brick(name)
        for name in REPLICAS if self.plan.leaves else ():
            self._start_site(name)
        ports = replica_ports(self.plan, self.servers)
        writes = "strict-writes on" if self.plan.strict_writes else "strict-writes off"
        spec = mirror_spec(ports, writes, *sorted({"self-heal-daemon off", *self.plan.options}))
        self.operator = self.enter_context(volgraph.open_sync(spec, wait=HANG_SECONDS))
        for path in DIRECTORIES:
            self.operator.mkdir(path)
        for path, content in INITIAL_FILES.items():
            self.operator.write_text(path, content)
        reads = "strict-reads on" if self.plan.reads_strictly else "strict-reads off"
        for label, preferred in zip("xyz", REPLICAS, strict=True):  # whichever server is stale, a client prefers it
            links = {name: self.enter_context(Relay(self.servers[name].port)) for name in REPLICAS}
            options = reads, writes, f"read-subvolume {self.behind(preferred)[0]}", *self.plan.options
            self.clients.append(ClientProcess(self.plan, self.directory, label, links, options))
            self.callback(self.clients[-1].kill)
        self.command("run")
        self.wait_for_progress(self.clients)

    def start_brick(self, name):
        (self.directory / name).mkdir()
        self._start_server(name, volume_block(name, "storage/posix", [f"directory {self.directory / name}"]), [name])

    def _start_site(self, name):
        self.leaf_links |= {leaf: self.enter_context(Relay(self.servers[leaf].port)) for leaf in self.behind(name)}
        ports = {leaf: self.leaf_links[leaf].port for leaf in self.behind(name)}
        self._start_server(name, clients_spec(ports, self.plan.ping_timeout), self.behind(name))

    def _start_server(self, name, spec, exports):
        options = [f"bind-address {LOOPBACK}", "listen-port {port}", f"lock-grace {LOCK_GRACE}"]
        options += [f"auth.addr.{each}.allow {LOOPBACK}" for each in exports]
        spec += volume_block("server", "protocol/server", options, exports)
        server = self.servers[name] = ServerProcess(self.directory, name, spec)
        self.callback(server.kill)
        server.start()

    def others(self, victim):
        return [client for client in self.clients if client is not victim]

    @contextmanager
    def downtime(self, clients, servers):
        """Record that these clients cannot use these servers during the block, although their links work."""
        start = time.monotonic()
        yield
        for client, server in itertools.product(clients, servers):
            self._record_downtime(client, server, start)

    def behind(self, server):
        """Return the leaves of a site, or else the server itself."""
        return replicas_by_server(self.plan.leaves).get(server, [server])

    def _record_downtime(self, client, server, start):
        site = "" if server in self.replicas else server
        self.downtimes += [
            Downtime(client.name, name, start, time.monotonic(), site=site) for name in self.behind(server)
        ]

    def restore_links(self, client):
        for name, link in client.links.items():
            start = link.faulty_since
            link.restore()
            if start is not None:
                self._record_downtime(client, name, start)

    def wait(self, condition, what, code="no-progress"):
        deadline = time.monotonic() + self.plan.seconds_max
        while not condition():
            for each in (*self.clients, *self.servers.values()):
                if each.process is not None and each.process.poll() is not None:
                    raise Violation([Anomaly("process-exited", each.name)])
            if time.monotonic() > deadline:
                raise Violation([Anomaly(code, f"timed out waiting for {what}")])
            time.sleep(POLL_SECONDS)

    def _wait_for_calls(self, clients, kinds, since):
        """Wait until each client has begun and completed a call of each kind. Finding the mutex taken counts."""
        missing = {(client.name, kind) for client in clients for kind in kinds}

        def all_completed():
            for op in self.history.read():
                if op.called > since and is_served(op):
                    kind = "deliver" if op.kind == "claim" and op.ok else op.kind  # either one moves a message
                    missing.discard((op.client, kind))
            return not missing

        self.wait(all_completed, missing)

    def wait_for_progress(self, clients):
        self._wait_for_calls(clients, [MOUNT_WORKLOADS[name] for name in self.plan.workloads], time.monotonic())

    def command(self, command):
        sent = time.monotonic()
        for client in self.clients:
            client.process.stdin.write(command.encode())
        self._wait_for_calls(self.clients, [command], sent)

    def inject(self, fault):
        victim, replicas = self.rng.choice(self.clients), "".join(self.rng.sample(REPLICAS, len(REPLICAS)))
        self.command("run")
        start = self._period_start or time.monotonic()
        with (
            self.record(fault, f"{victim.name} {replicas}"),
            ALL_FAULTS[fault](self, victim, replicas) as with_majority,
        ):
            self.wait_for_progress(with_majority)
        for client in self.clients:
            self.restore_links(client)
        self.command("run")
        self.faults += 1
        self._period_start = end = time.monotonic()
        for client in with_majority:
            self.periods[client.name].append((start, end))

    def heal_and_check(self):
        self.wait_for_progress(self.clients)  # the clients' own heals compete with the workloads meanwhile
        self.command("pause")
        self._period_start = None
        self.wait(lambda: active_replicas(self.operator) == set(self.replicas), "the operator to reconnect")
        with self.record("heal"):
            self.wait(self._heal, "a clean heal", "not-healed")
        bricks = {name: read_brick(self.directory / name) for name in self.replicas}
        strict_reads = self.plan.reads_strictly and self.plan.mount is None  # the kernel's cache may lag
        rules = {"strict_reads": strict_reads, "outages_overlap": not self.plan.wait_for_heal}
        anomalies = [*check_bricks(bricks), *check(self.history.ops, bricks[self.replicas[0]], **rules)]
        if self.plan.progress:
            failures = list(judge_failures(self.history.ops, self.downtimes, self.plan.leaves))
            anomalies += [Anomaly("majority-progress", op) for op, exemption in failures if exemption is None]
            self.exemptions = Counter(exemption for _, exemption in failures)
        for log in self.directory.glob("*.log"):
            if "internal error: " in log.read_text():
                anomalies.append(Anomaly("internal-error", log))
        if anomalies:
            raise Violation(anomalies)

    def _heal(self):
        report = self.operator.heal()
        if report.split_brain:
            raise Violation([Anomaly("split-brain", item) for item in report.split_brain])
        return report.clean


def read_brick(root):
    """Return the contents of a brick's files, by their path in the volume."""
    files = {}
    for directory, subdirectories, names in os.walk(root):
        subdirectories[:] = [name for name in subdirectories if name != ".glusterfs"]
        for path in (Path(directory, name) for name in names):
            files[f"/{path.relative_to(root)}"] = value_in(path.read_text())
    return files


def run_plan(plan, directory):
    """Return a `Summary`, or raise `Violation` at the first failed check."""
    try:
        with Run(plan, directory) as run:
            run.start()
            deadline = time.monotonic() + plan.seconds
            while run.faults < plan.min_faults or time.monotonic() < deadline:
                for fault in run.rng.sample(plan.faults, len(plan.faults)):
                    run.inject(fault)
                    if plan.wait_for_heal:
                        run.heal_and_check()
                if not plan.wait_for_heal:
                    run.heal_and_check()
    except Exception as error:
        error.add_note(f"{plan}\nthe history, logs and bricks are in {directory}")
        raise
    run.history.read()
    ops = run.history.ops
    counts = Counter((op.kind, op.outcome) for op in ops)
    for totals in {op.client: op.result for op in ops if op.kind == "pause" and op.ok}.values():
        counts.update({(LOCK_FREE, kind): count for kind, count in totals.items()})
    return Summary(run.faults, counts, measure(ops, run.periods), run.exemptions)
