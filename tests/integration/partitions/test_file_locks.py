"""fcntl locks of a strict mirror follow the majority, over real sockets."""

from concurrent.futures import ThreadPoolExecutor

from tests.support.partitions.cluster import cluster as cluster
from tests.support.waiting import HANG_SECONDS


def append_locked(vol, data):
    with vol.open("/log", "ab", buffering=0) as file, file.lock():
        file.write(data)


def test_waiter_gets_a_lock_whose_unlock_has_missed_a_silent_replica(cluster):
    """The silent link never times out here, and the servers' `lock-grace` is longer than the test's limit."""
    holder, waiter = cluster.client(ping=600), cluster.client(ping=600)
    with ThreadPoolExecutor() as pool, holder.open("/log", "ab", buffering=0) as file:
        try:
            with file.lock():
                waiting = pool.submit(append_locked, waiter, b"2")
                file.write(b"1")
                cluster.link(holder, "a").silence()
            waiting.result(HANG_SECONDS)
        finally:
            cluster.link(holder, "a").restore()
    assert waiter.read_bytes("/log") == b"12"
