"""The client process of `tests/portable/test_client.py`. At each `pause`, the test acts and then sends a line."""

import asyncio
import faulthandler
import json
import random
import signal
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager

import volgraph
from volgraph.graph import State
from volgraph.graph.admin import Membership, find

HANG_SECONDS = 240
LARGE = random.Random(0).randbytes(3_000_001)


def wait_for(condition):
    while not condition():
        time.sleep(0.02)


def pause(step, result=None):
    print(json.dumps([step, result]), flush=True)
    return input()


def active(vol):
    return "".join(each.name for each in find(vol.graph.node("top"), Membership).members() if each.active)


@contextmanager
def counting(vol):
    """Keep incrementing `/counter` under a lock. Yield the values written, and a wait for turns with another writer."""
    values, stop = [], threading.Event()

    def count():
        with vol.open("/counter", "r+") as file:
            while not stop.wait(0.02):
                with file.lock():
                    value = int(file.read()) + 1
                    time.sleep(0.02)  # without the lock, the other writer would now read the same value
                    file.seek(0)
                    file.write(b"%d" % value)
                file.seek(0)
                values.append(value)

    def take_turns(turns):
        start = len(values)
        wait_for(lambda: done.done() or turns_in(values[start:]) >= turns)

    with ThreadPoolExecutor(1) as pool:
        done = pool.submit(count)
        try:
            yield values, take_turns
        finally:
            stop.set()
        done.result()


def turns_in(values):
    """Return how often another writer came between two of these values."""
    return sum(value - 1 not in values for value in values[1:])


def use_pandas_through_a_kill(spec, vol):
    import fsspec
    import pandas

    table = pandas.DataFrame({"city": ["Tromsø", "東京", "a\nb"] * 2000, "number": range(6000)})
    url = f"volgraph://{spec}:/tables"

    def write(name):
        table.to_csv(f"{url}/{name}.csv", index=False)
        table.to_parquet(f"{url}/{name}.parquet")

    def check(name):
        assert pandas.read_csv(f"{url}/{name}.csv").equals(table)
        assert pandas.read_parquet(f"{url}/{name}.parquet").equals(table)

    write("before")
    check("before")
    pause("count")
    with counting(vol) as (values, take_turns):
        take_turns(5)
        with fsspec.open(f"{url}/during.csv", "wb") as csv, fsspec.open(f"{url}/during.parquet", "wb") as parquet:
            table[:3000].to_csv(csv, index=False)
            csv.flush()
            pause("kill")
            table[3000:].to_csv(csv, index=False, header=False)
            table.to_parquet(parquet)
        write("after")
        for name in ("before", "during", "after"):
            check(name)
        take_turns(5)
    assert active(vol) == "bc"
    fsspec.url_to_fs(url)[0].close()
    pause("counted", values)


def watch_until_interrupted(vol):
    with vol.watch("/inbox") as changes:
        pause("watching")
        paths = next(changes)
        assert "/inbox/letter" in paths, paths
        signal.signal(signal.SIGINT, signal.default_int_handler)
        threading.Timer(0.1, signal.raise_signal, [signal.SIGINT]).start()
        try:
            list(changes)
        except KeyboardInterrupt:
            assert vol.read_text("/inbox/letter") == "hello"
        else:
            raise AssertionError("the watch has ended by itself")


async def use_async_api(spec, blocking, path):
    async with volgraph.open(spec) as vol:
        with vol.profile() as profile:
            await vol.write_bytes(path, LARGE)
        blocking.rename(path, f"{path}.bin")  # needs the eager locks of `vol`, whose loop it blocks
        assert await vol.read_bytes(f"{path}.bin") == LARGE
    assert profile.snapshot()["top"].bytes_written == len(LARGE)


def main(spec):
    faulthandler.dump_traceback_later(HANG_SECONDS, exit=True)
    vol = volgraph.connect_sync(spec, wait=HANG_SECONDS)
    wait_for(lambda: active(vol) == "abc")
    use_pandas_through_a_kill(spec, vol)
    watch_until_interrupted(vol)
    for path, loop in (("/default", None), ("/selector", asyncio.SelectorEventLoop)):
        with asyncio.Runner(loop_factory=loop) as runner:
            runner.run(use_async_api(spec, vol, path))
    emptied = pause("restart")
    wait_for(lambda: vol.graph.node(emptied).state is State.UP if emptied else active(vol) == "abc")
    report = vol.heal(accept=emptied or None)
    assert report.healed
    assert not any((report.pending, report.split_brain, report.failed)), report
    unclosed = vol.open("/unclosed", "wt")
    unclosed.write("written at exit")
    return unclosed


if __name__ == "__main__":
    kept_until_exit = main(sys.argv[1])
