"""The faults. Each is a context manager that yields the clients that still reach a majority.

A fault gets the `Run`, one client as its victim, and the names of the replicas in a random order. The run restores all
links afterwards. In a tree, the names are those of the sites, so a fault of a server or link hits all their leaves.
"""

import signal
import struct
import time
from contextlib import contextmanager

from tests.support.partitions.load import overloaded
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

ALL_FAULTS = {}
OVERLOAD_SECONDS = 30


def fault(function):
    ALL_FAULTS[function.__name__.replace("_", "-")] = contextmanager(function)
    return function


def stall(run, victim, replicas, workload=None, direction=Direction.REQUESTS):
    """Silence these links at the victim's next change in `workload`, or in a random one if that does not run.

    The link to a leaf goes silent at the next change of any client.
    """
    if workload not in run.plan.workloads:
        workload = run.rng.choice(run.plan.workloads)
    links = [(victim.links | run.leaf_links)[name] for name in replicas]
    with run.record("stall", f"{direction.name} of {replicas} in {workload}"):
        for link in links:
            link.stall_on(PATTERNS[workload], direction)
        run.wait(lambda: any(link.triggered for link in links), f"{victim.name} to change the {workload}")


@contextmanager
def stopped(run, names):
    """Kill or stop these servers for the block."""
    with run.downtime(run.clients, names):
        for server in map(run.servers.get, names):
            run.rng.choice([server.kill, server.stop])()
        yield
        for name in names:
            run.servers[name].start()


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
    with stopped(run, replicas[:1]):
        yield run.clients


SINGLE_OUTAGES = tuple(ALL_FAULTS)  # those below begin a second outage before a heal, so the mirror is strict


@fault
def rolling_restart(run, victim, replicas):
    """Each server stops as soon as the clients have reconnected to the previous one."""
    for name in replicas[:-1]:
        with ALL_FAULTS["restart-server"](run, victim, name):
            run.wait_for_progress(run.clients)
        run.command("run")
    with ALL_FAULTS["restart-server"](run, victim, replicas[-1]):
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


FAULTS = tuple(ALL_FAULTS)  # those below need a tree


def minority(run):
    return (len(run.replicas) - 1) // 2


@fault
def restart_leaves(run, victim, sites):
    """As many leaves stop as the mirror tolerates, at any sites."""
    with stopped(run, run.rng.sample(run.replicas, minority(run))):
        yield run.clients


@fault
def silence_leaf(run, victim, sites):
    """A site's link to a leaf goes silent during a change. The requests may arrive after their locks are gone."""
    leaf = run.rng.choice(run.behind(sites[0]))
    with run.downtime(run.clients, [leaf]):
        stall(run, victim, [leaf], direction=run.rng.choice([Direction.REQUESTS, Direction.REPLIES, Direction.BOTH]))
        yield run.clients
        run.leaf_links[leaf].restore()


@fault
def freeze_site_server(run, victim, sites):
    """A site server is suspended, with the requests and locks of all clients."""
    with run.downtime(run.clients, sites[:1]):
        run.servers[sites[0]].freeze()
        yield run.clients
        run.servers[sites[0]].thaw()


@fault
def lose_site(run, victim, sites):
    """A site stops with all its leaves, and with as many leaves of another site as the mirror tolerates."""
    others = run.rng.sample(run.behind(sites[1]), minority(run) - run.plan.leaves)
    with stopped(run, [*others, sites[0], *run.behind(sites[0])]):
        yield run.clients


TREE_FAULTS = tuple(ALL_FAULTS)  # the one below runs only on request


@fault
def overload(run, victim, replicas):
    """Nothing fails, but other processes compete for the processors and the disk."""
    with overloaded(run.directory):
        time.sleep(OVERLOAD_SECONDS)
        yield run.clients
