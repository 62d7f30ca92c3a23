"""One of three servers delays writes and syncs. `top`, the status page and the metrics must name it."""

import json
import re
from contextlib import ExitStack, contextmanager

import pytest

import volgraph
from tests.support.cases import nightly
from tests.support.commands import command
from tests.support.daemon.browser import CHROMIUM, browser
from tests.support.daemon.profiles import fetch, page_url, samples, top_frames
from tests.support.docs import code_blocks
from tests.support.reloading import Writer, service
from tests.support.waiting import HANG_SECONDS, wait_until

DELAY_SECONDS = 0.4


def volume(name, kind, *options, below=""):
    lines = [f"volume {name}", f"type {kind}", *(f"option {each}" for each in options)]
    return "\n".join([*lines, f"subvolumes {below}" if below else "", "end-volume\n"])


def exporting(name):
    options = ("bind-address 127.0.0.1", "listen-port 0", f"auth.addr.{name}.allow 127.0.0.1")
    return volume("server", "protocol/server", *options, below=name)


def client(name, address, export):
    return volume(name, "protocol/client", f"remote-host {address}", f"remote-subvolume {export}")


@contextmanager
def three_servers(directory, options):
    """Yield the spec of a mirror, and the address of server c, which is slow while the file `slow-c` exists."""
    with ExitStack() as stack:
        spec = ""
        for name in "abc":
            (directory / name).mkdir()
            delays = ("delay-percentage 100", f"delay-duration {DELAY_SECONDS * 1e6:.0f}", "enable writev,fsync")
            (directory / f"{name}.vol").write_text(
                volume("disk", "storage/posix", f"directory {directory / name}")
                + volume("brick", "debug/delay-gen", *delays, f"trigger-file {directory}/slow-{name}", below="disk")
                + exporting("brick")
            )
            address = stack.enter_context(volgraph.open_sync(directory / f"{name}.vol")).graph.top.address
            spec += client(name, address, "brick")
        yield spec + volume("mirror", "cluster/afr", *options, below="a b c"), address


def form_of(frame):
    """Return the title, column headings and `slow:` line for replica c of a frame, without the values that vary."""
    title, headings, *lines = frame.splitlines()
    [slow] = [line for line in lines if line.startswith("slow: replica c ")]
    title = re.sub(r"^[^,]+|\d+", "*", title)  # the process's role, and numbers
    slow = re.sub(r"[\w.]+:\d+|[\d.]+ [um]?s\b|(?<= for )\w+", "*", slow)  # the address, latencies and fop
    return title, headings.split(), slow


def check_page(url, address, directory):
    """The page marks the slow server, lists the client, and withdraws its verdict when no reply comes."""
    with browser(directory) as tab:
        tab.open(url)
        for selector in ("svg .slow .name", "tr.slow td:first-child"):
            tab.wait_for(f"[...document.querySelectorAll('{selector}')].map(each => each.textContent).join() === 'c'")
        for selector, text in ("#slow", address), ("svg .slow", address), ("#clients", "127.0.0.1:"):
            tab.wait_for(f"document.querySelector('{selector}')?.textContent.includes('{text}')")
        tab.evaluate("AbortSignal.timeout = () => AbortSignal.abort(); 0")
        tab.wait_for("document.querySelector('h1').className === 'silent'")


@pytest.mark.parametrize("options", [nightly(["strict-writes off"]), []], ids=["blame", "strict"])
def test_top_page_and_metrics_name_the_slow_server(tmp_path, options):
    with three_servers(tmp_path, options) as (mirror, address), ExitStack() as stack:
        (spec := tmp_path / "gateway.vol").write_text(mirror + exporting("mirror"))
        gateway = stack.enter_context(service("serve", spec, "--http", "0", cwd=tmp_path))
        url, front = page_url(gateway.line), gateway.stdout.readline().decode().split()[-1]
        wait_until(lambda: all(node["state"] == "up" for node in top_frames(spec)[0]["nodes"]))
        vol = stack.enter_context(volgraph.open_sync(client("front", front, "mirror"), wait=HANG_SECONDS))
        (tmp_path / "slow-c").touch()
        stack.enter_context(Writer(lambda line: vol.write_bytes(f"/{int(line)}", line)))

        def metrics_that_flag_c():
            found = samples(fetch(url + "metrics"))
            return [found[f'volgraph_slow{{node="{name}"}}'] for name in "abc"] == [0, 0, 1] and found

        def frame_that_flags_c():
            frame = command("top", "-n", "1", "--interval", "1", str(spec)).stdout
            return f"c ({address}) SLOW" in frame and "has not replied" not in frame and frame

        blocks = code_blocks("docs/reference/commands/top.md")
        [example] = [text for _, text in blocks if text.startswith("$ volgraph top ")]
        assert form_of(wait_until(frame_that_flags_c)) == form_of(example.partition("\n")[2])
        wait_until(lambda: [each["name"] for each in json.loads(fetch(url + "profile.json"))["slow"]] == ["c"])
        found = wait_until(metrics_that_flag_c)
        seconds, calls = (found[f'volgraph_fop_seconds_{part}{{node="c",fop="writev"}}'] for part in ("sum", "count"))
        assert seconds / calls > DELAY_SECONDS / 2
        if CHROMIUM is not None and not options:
            check_page(url, address, tmp_path / "browser")
