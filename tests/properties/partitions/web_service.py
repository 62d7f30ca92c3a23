"""Run the Starlette service of the web guide on an overloaded machine, and count its false alarms.

    python -m tests.properties.partitions.web_service [--seconds 120] [--options 'laggard-timeout 1']

Nothing fails, so each ended lease and each fence is a false alarm. Four workers compete for the same few directories.
"""

import argparse
import os
import random
import socket
import subprocess
import sys
import tempfile
import time
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing
from http.client import HTTPConnection
from pathlib import Path

from tests.support.docs import code_blocks
from tests.support.partitions.cluster import mirror_spec
from tests.support.partitions.load import describe_timeouts, overloaded
from tests.support.partitions.relay import LOOPBACK
from tests.support.partitions.replicas import REPLICAS
from tests.support.partitions.runner import Plan, Run
from tests.support.paths import ROOT
from tests.support.waiting import HANG_SECONDS

WORKERS, UPLOADERS, DOCUMENTS = 4, 16, 8
SIZES = 1 << 10, 1 << 16, 1 << 22


def start_service(run):
    """Start the servers and the service in the run's directory. Return the port of the service."""
    for name in REPLICAS:
        run.start_brick(name)
    ports = {name: server.port for name, server in run.servers.items()}
    spec = mirror_spec(ports, *run.plan.options, ping=None)
    (run.directory / "data.vol").write_text(spec)
    source, _ = (text for kind, text in code_blocks("docs/guide/web-services.md") if kind == "python")
    uploads = (ROOT / "examples/web/uploads.py").read_text()
    (run.directory / "uploads.py").write_text(uploads)
    (run.directory / "app.py").write_text(source + "\nlogging.basicConfig(level=logging.INFO)\n")
    listener = run.enter_context(socket.create_server((LOOPBACK, 0)))
    command = [sys.executable, "-m", "uvicorn", "app:app", "--no-access-log", "--fd", str(listener.fileno())]
    log = run.enter_context((run.directory / "service.log").open("ab"))
    for _ in range(WORKERS):
        worker = subprocess.Popen(command, cwd=run.directory, pass_fds=[listener.fileno()], stdout=log, stderr=log)
        run.enter_context(worker)
        run.callback(worker.terminate)
    return listener.getsockname()[1]


def upload_until(deadline, port, rng):
    statuses = Counter()
    while time.monotonic() < deadline:
        with closing(HTTPConnection(LOOPBACK, port, timeout=2 * HANG_SECONDS)) as connection:
            connection.request("PUT", f"/{rng.randrange(DOCUMENTS)}", os.urandom(rng.choice(SIZES)))
            statuses[connection.getresponse().status] += 1
    return statuses


def main():
    parser = argparse.ArgumentParser("python -m tests.properties.partitions.web_service")
    parser.add_argument("--seconds", type=float, default=120)
    parser.add_argument("--options", nargs="+", default=(), metavar="'KEY VALUE'", help="further afr options")
    arguments = parser.parse_args()
    with ExitStack() as stack:
        directory = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="volgraph-web-")))
        port = start_service(stack.enter_context(Run(Plan(0, options=arguments.options), directory)))
        upload_until(time.monotonic() + 1, port, random.Random(0))  # waits for the first worker
        with overloaded(directory), ThreadPoolExecutor(UPLOADERS) as pool:
            deadline = time.monotonic() + arguments.seconds
            uploads = [pool.submit(upload_until, deadline, port, random.Random(seed)) for seed in range(UPLOADERS)]
        statuses = sum((each.result() for each in uploads), Counter())
        print("uploads:", ", ".join(f"{count} with status {status}" for status, count in sorted(statuses.items())))
        print(describe_timeouts(directory))


if __name__ == "__main__":
    main()
