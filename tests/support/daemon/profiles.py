"""Read the profile of a running process, through `volgraph top` and over HTTP."""

import json
import urllib.request

from tests.support.commands import command
from tests.support.waiting import HANG_SECONDS


def top_frames(name, interval=0.1) -> list[dict]:
    """Return one frame for each process."""
    done = command("top", "--json", "--count", "1", "--interval", str(interval), str(name))
    assert done.returncode == 0, done.stderr
    return [json.loads(line) for line in done.stdout.splitlines()]


def page_url(output: str) -> str:
    return next(word for word in output.split() if word.startswith("http://"))


def fetch(url: str) -> str:
    with urllib.request.build_opener(urllib.request.ProxyHandler({})).open(url, timeout=HANG_SECONDS) as response:
        return response.read().decode()


def samples(text: str) -> dict[str, float]:
    """Parse metrics into their values, by name with labels."""
    pairs = [line.rsplit(" ", 1) for line in text.splitlines() if not line.startswith("#")]
    assert len(dict(pairs)) == len(pairs), "a series is repeated"
    return {name: float(value) for name, value in pairs}
