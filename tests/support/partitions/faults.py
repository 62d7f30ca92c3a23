"""The faults. Each is a context manager that yields the clients that still reach a majority.

A fault gets the `Run`, one client as its victim, and the names of the replicas in a random order. The run restores all
links afterwards.
"""

import signal
import struct
from contextlib import contextmanager

from tests.support.partitions.relay import Direction

# The program, version and procedure in an RPC header.
UNLINK, RENAME, CREATE = (struct.pack(">III", 1298437, 400, procedure) for procedure in (5, 8, 23))
PATTERNS = {
    "register": b"register=",
    "counter": b"counter=",
    "log": b"record=",
    "mutex": UNLINK,
    "maildir": RENAME,
    "catalog": b"inode=",
    "spool": CREATE,
}

FAULTS = {}


def fault(function):
    FAULTS[function.__name__.replace("_", "-")] = contextmanager(function)
    return function


def stall(run, victim, replicas, workload=None, direction=Direction.REQUESTS):
    """Silence these links at the victim's next change in `workload`, or in a random one if that does not run."""
    if workload not in run.plan.workloads:
        workload = run.rng.choice(run.plan.workloads)
    links = [victim.links[name] for name in replicas]
    with run.record("stall", f"{direction.name} of {replicas} in {workload}"):
        for link in links:
            link.stall_on(PATTERNS[workload], direction)
        run.wait(lambda: any(link.triggered for link in links), f"{victim.name} to change the {workload}")


@fault
def cut_link(run, victim, replicas):
    victim.links[replicas[0]].cut()
    run.wait_for_progress([victim])  # so that the progress of the others follows changes that missed the replica
    yield run.clients


@fault
def silence_link(run, victim, replicas):
    direction = run.rng.choice([Direction.REQUESTS, Direction.REPLIES, Direction.BOTH])
    stall(run, victim, replicas[:1], direction=direction)
    yield run.clients


@fault
def interrupt_append(run, victim, replicas):
    """An append reaches one replica, and its client loses the other two."""
    for _ in range(5):  # a heal of the log sends the same pattern
        run.restore_links(victim)
        stall(run, victim, replicas[:2], "log")
        run.history.read()
        if any((op.client, op.kind, op.outcome) == (victim.name, "append", None) for op in run.history.ops):
            break
    for name in replicas[:2]:
        victim.links[name].cut()
    yield run.others(victim)


@fault
def cut_client(run, victim, replicas):
    """A client loses all links during a change that has missed one or two replicas."""
    stall(run, victim, replicas[: run.rng.randint(1, 2)])
    for name in replicas:
        victim.links[name].cut()
    yield run.others(victim)


@fault
def silence_client(run, victim, replicas):
    """All links of a client go silent during a change. Its requests arrive after others have taken its locks."""
    stall(run, victim, replicas[: run.rng.randint(1, 3)])
    for name in replicas:
        victim.links[name].silence()
    yield run.others(victim)


@fault
def kill_client(run, victim, replicas):
    """A client dies during a change that has missed one or two replicas."""
    stall(run, victim, replicas[: run.rng.randint(1, 2)])
    victim.kill()
    for name in replicas:
        victim.links[name].cut()
    yield run.others(victim)
    run.restore_links(victim)
    victim.start()


@fault
def freeze_client(run, victim, replicas):
    """A client is suspended while it holds the counter's lock."""
    stall(run, victim, replicas[:1], "counter")
    with run.downtime([victim], replicas):
        victim.process.send_signal(signal.SIGSTOP)
        run.restore_links(victim)
        yield run.others(victim)
        victim.process.send_signal(signal.SIGCONT)


@fault
def restart_server(run, victim, replicas):
    server = run.servers[replicas[0]]
    with run.downtime(run.clients, replicas[:1]):
        run.rng.choice([server.kill, server.stop])()
        yield run.clients
        server.start()


SINGLE_OUTAGES = tuple(FAULTS)  # those below begin a second outage before a heal, which needs `strict-writes`


@fault
def rolling_restart(run, victim, replicas):
    """Each server stops as soon as the clients have reconnected to the previous one."""
    for name in replicas[:-1]:
        with FAULTS["restart-server"](run, victim, name):
            run.wait_for_progress(run.clients)
        run.command("run")
    with FAULTS["restart-server"](run, victim, replicas[-1]):
        yield run.clients


@fault
def swap_links(run, victim, replicas):
    """A client regains a replica that has become stale, and loses another during its next change."""
    victim.links[replicas[0]].cut()
    run.wait_for_progress([victim])
    run.restore_links(victim)
    run.command("run")
    stall(run, victim, replicas[1], direction=run.rng.choice([Direction.REQUESTS, Direction.REPLIES]))
    victim.links[replicas[1]].cut()
    yield run.clients


@fault
def split_views(run, victim, replicas):
    """Each client loses another replica, so every change leaves a stale copy in the majority of the other clients."""
    for client, name in zip(run.clients, replicas, strict=True):
        client.links[name].cut()
    yield run.clients
