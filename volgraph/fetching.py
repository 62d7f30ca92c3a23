"""Fetching a spec from a server, or from glusterd: `gluster://HOST[:PORT]/ID`."""

from __future__ import annotations

import errno
import re
from collections.abc import Mapping

from volgraph.graph import Seams, Translator, all_that_is_wrong, fail
from volgraph.volspec import Dialect, Option, Params, Spec, SpecError, Volume, Word, parse
from volgraph.volspec.reading import SCHEME as SCHEME

from .errors import at_path

URL = re.compile(r"gluster://(\[[0-9A-Fa-f:.]+\]|[A-Za-z0-9._-]+)(?::([0-9]{1,5}))?/(.+?)/*", re.DOTALL)
PORT = 24007
AGAIN_SECONDS = 0.2
"""The interval between attempts to reach a server that has not started yet."""


def address_of(url: str) -> tuple[str, int, str]:
    """Parse a URL into host, port and volfile id. Raise EINVAL if it is malformed."""
    volume, has_path, _ = url.removeprefix(SCHEME).partition(":/")
    if has_path and "/" in volume:
        raise OSError(errno.EINVAL, f"This is a path in a volume. For the volume write {SCHEME}{volume}", url)
    found = URL.fullmatch(url)
    if found is None or not 0 < int(found[2] or PORT) < 65536:
        raise OSError(errno.EINVAL, "Not the address of a spec: write gluster://HOST[:PORT]/ID", url)
    return found[1].strip("[]"), int(found[2] or PORT), found[3]


async def fetched(
    url: str,
    wait: float,
    params: Params | None = None,
    types: Mapping[str, type[Translator]] | None = None,
    dialect: Dialect = "modern",
    seams: Seams | None = None,
) -> Spec:
    """Fetch a spec within `wait` seconds.

    Raise EINVAL for a malformed URL, ENOENT for an unknown id, and ETIMEDOUT or another network error if the server is
    unreachable. Raise `SpecError` if the spec is invalid or uses a type that fetched specs may not use.
    """
    from volgraph.translators.protocol.attach import fetch_spec
    from volgraph.translators.protocol.glusterd_spec import complete, refuse_local_types

    host, port, key = address_of(url)
    try:
        handed_out = await fetch_spec((seams or Seams()).network, host, key, port, wait)
    except OSError as error:
        if error.errno is None:  # a failed name lookup has no errno
            error = fail(errno.EHOSTUNREACH)
        if error.errno == errno.ECONNREFUSED:
            error.strerror = f"Connection refused: neither glusterd nor volgraph serve listens at port {port} there"
        raise at_path(error, url) from None
    try:
        spec = parse(handed_out.text, url, dialect=dialect, params=params)
    except SpecError as error:
        raise all_that_is_wrong(error, types) from None
    refuse_local_types(spec, url)
    if handed_out.by_glusterd:
        complete(spec, host)
        _watch(spec, host, port, key)
    return spec


async def fetched_when_started(
    url: str,
    wait: float,
    params: Params | None = None,
    types: Mapping[str, type[Translator]] | None = None,
    dialect: Dialect = "modern",
    seams: Seams | None = None,
) -> Spec:
    """Like `fetched`, but retry while the server refuses connections."""
    clock = (seams or Seams()).clock
    until = clock.monotonic() + wait
    while True:
        try:
            return await fetched(url, until - clock.monotonic(), params, types, dialect, seams)
        except ConnectionRefusedError:
            if clock.monotonic() + AGAIN_SECONDS >= until:
                raise
        await clock.sleep(AGAIN_SECONDS)


def _watch(spec: Spec, host: str, port: int, key: str) -> None:
    """Add a top node that watches for new bricks."""
    from volgraph.translators.protocol.spec_watch import bricks_of

    name = f"{spec.top}-watched"
    said = {"remote-host": host, "remote-port": str(port), "volfile-id": key, "bricks": ",".join(bricks_of(spec))}
    options = tuple(Option(Word(option), Word(value)) for option, value in said.items())
    spec.volumes[name] = Volume(Word(name), Word("protocol/spec-watch"), options, (Word(spec.top),))
    spec.top = name
