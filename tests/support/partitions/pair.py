"""Run the workloads on two client hosts and a plain pair of servers, inject faults, and check the history.

    python -m tests.support.partitions.pair FAULTS SEED ['AFR-OPTION VALUE' ...]

Each host has its own state directory. Faults last for a random time, and none waits for a heal, so a pair may rightly
refuse calls. It must return nothing wrong, and must recover by itself at the end.
"""

import os
import random
import shutil
import signal
import sys
import tempfile
import time
from collections import Counter, defaultdict
from contextlib import contextmanager
from pathlib import Path
from typing import NamedTuple
from unittest import mock

import volgraph
from tests.support.partitions.checks import Anomaly, check, check_bricks
from tests.support.partitions.cluster import mirror_spec
from tests.support.partitions.relay import Relay
from tests.support.partitions.runner import ClientProcess, Plan, Run, read_brick
from tests.support.partitions.workloads import DIRECTORIES, INITIAL_FILES, is_served, workload_of
from tests.support.waiting import HANG_SECONDS

SERVERS = "ab"
FAULT_SECONDS, PAUSE_SECONDS = (0.3, 5.0), (0.0, 5.0)
FAULTS = {}


def fault(function):
    FAULTS[function.__name__.replace("_", "-")] = contextmanager(function)
    return function


@fault
def kill_server(run, clients, servers):
    run.servers[servers[0]].kill()
    yield
    run.servers[servers[0]].start()


@fault
def freeze_server(run, clients, servers):
    run.servers[servers[0]].freeze()
    yield
    run.servers[servers[0]].thaw()


@fault
def cut_link(run, clients, servers):
    clients[0].links[servers[0]].cut()
    yield


@fault
def silence_link(run, clients, servers):
    clients[0].links[servers[0]].silence()
    yield


@fault
def split(run, clients, servers):
    """Each host reaches another server."""
    for client, server in zip(clients, servers, strict=True):
        client.links[server].cut()
    yield


@fault
def kill_client_and_server(run, clients, servers):
    clients[0].kill()
    with FAULTS["kill-server"](run, clients, servers):
        yield
    clients[0].start()
    clients[0].process.stdin.write(b"run")


@fault
def freeze_client(run, clients, servers):
    clients[0].process.send_signal(signal.SIGSTOP)
    yield
    clients[0].process.send_signal(signal.SIGCONT)


class Summary(NamedTuple):
    anomalies: list
    calls: int
    failures: Counter  # by errno
    stalls: dict  # the longest call of any client that a fault has met, by the kind of fault


class PairRun(Run):
    def on_host(self, label):
        return mock.patch.dict(os.environ, XDG_STATE_HOME=str(self.directory / f"state-{label}"))

    @contextmanager
    def as_operator(self):
        """Open the volume without a relay. Left open, the operator would be a third host that could have the ticket."""
        spec = mirror_spec({name: self.servers[name].port for name in SERVERS}, *self.plan.options)
        with self.on_host("operator"), volgraph.open_sync(spec, wait=HANG_SECONDS) as volume:
            yield volume

    def start(self):
        for name in SERVERS:
            self.start_brick(name)
        with self.as_operator() as volume:
            for path in DIRECTORIES:
                volume.mkdir(path)
            for path, content in INITIAL_FILES.items():
                volume.write_text(path, content)
        for label in "xy":
            links = {name: self.enter_context(Relay(self.servers[name].port)) for name in SERVERS}
            state = {"XDG_STATE_HOME": str(self.directory / f"state-{label}")}
            self.clients.append(ClientProcess(self.plan, self.directory, label, links, self.plan.options, state))
            self.callback(self.clients[-1].kill)
        self.command("run")
        self.wait_for_progress(self.clients)

    def inject(self, name):
        clients, servers = self.rng.sample(self.clients, 2), self.rng.sample(SERVERS, 2)
        with self.record(name, f"{clients[0].name} {servers[0]}"), FAULTS[name](self, clients, servers):
            time.sleep(self.rng.uniform(*FAULT_SECONDS))
        for client in self.clients:
            self.restore_links(client)
        self.faults += 1
        time.sleep(self.rng.uniform(*PAUSE_SECONDS))
        for client in self.clients:  # a new process cannot open a volume that is down
            self.wait(lambda client=client: self._has_started(client), f"{client.name} to start")

    def _has_started(self, client):
        self.history.read()
        return any((op.client, op.kind) == (client.name, "run") and op.ok for op in self.history.ops)

    def finish(self):
        """Let the pair recover, and return the anomalies."""
        self.command("pause")
        with self.as_operator() as volume:
            if conflicts := volume.heal().split_brain:
                anomalies = [Anomaly("split-brain", item.path or item.gfid) for item in conflicts]
            else:
                self.wait(lambda: volume.health().verdict == "healthy", "a healthy pair", "not-healed")
                anomalies = []
        self.history.read()
        bricks = {name: read_brick(self.directory / name) for name in SERVERS}
        anomalies += check_bricks(bricks)
        anomalies += check(self.history.ops, bricks["a"], strict_reads=True, outages_overlap=True)
        logs = self.directory.glob("*.log")
        return anomalies + [Anomaly("internal-error", log) for log in logs if "internal error: " in log.read_text()]


def summarize(ops, anomalies):
    calls = [op for op in ops if workload_of(op) and op.outcome]
    stalls = defaultdict(float)
    for each in (op for op in ops if op.kind in FAULTS):
        met = [op.returned - op.called for op in calls if op.called < each.returned and op.returned > each.called]
        stalls[each.kind] = max([stalls[each.kind], *met])
    return Summary(anomalies, len(calls), Counter(op.outcome for op in calls if not is_served(op)), dict(stalls))


def run_pair(directory, faults, seed, options=()):
    plan = Plan(seed, strict_writes=not options, options=tuple(options), ping_timeout=None, is_pair=True)
    with PairRun(plan, directory) as run:
        run.start()
        while run.faults < faults:
            for name in run.rng.sample(sorted(FAULTS), len(FAULTS))[: faults - run.faults]:
                run.inject(name)
        anomalies = run.finish()
    return summarize(run.history.ops, anomalies)


def main(faults, seed=None, *options):
    directory = Path(tempfile.mkdtemp(prefix="volgraph-pair-"))
    seed = random.randrange(10**6) if seed is None else int(seed)
    print(f"seed {seed}, in {directory}", flush=True)
    anomalies, calls, failures, stalls = run_pair(directory, int(faults), seed, options)
    print(f"{failures.total() / calls:.2%} of {calls} calls failed: {dict(failures)}")
    print("longest call:", ", ".join(f"{seconds:.1f} s in {name}" for name, seconds in sorted(stalls.items())))
    print(f"{faults} faults, anomalies: {dict(Counter(each.code for each in anomalies)) or 'none'}")
    if anomalies:
        sys.exit("\n".join(f"{code}: {evidence}" for code, evidence in anomalies[:10]))
    shutil.rmtree(directory)


if __name__ == "__main__":
    main(*sys.argv[1:])
