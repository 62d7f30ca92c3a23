"""The time to parse and link a large spec, and whether it grows linearly."""

from __future__ import annotations

import gc
from collections.abc import Callable

import attrs

from benchmarks.measure import Case, Scale, Series, interleave
from benchmarks.tables import Row, Table, at_most
from volgraph.graph import link
from volgraph.volspec import Spec, parse, parse_yaml

TURNS = 4
BOUND_VOLUMES, BOUND_SECONDS = 10_000, 1.0
BOUND_GROWTH = 1.5
"""The maximum time per volume in the largest spec, relative to the smallest. Quadratic growth would give 16.

The garbage collector is off for this row, because its repeated scans can double the time.
"""


def mirrors(volumes: int) -> str:
    """Return a volfile of at most `volumes` volumes: a unify over two-brick mirrors, and its namespace."""
    pairs = range((volumes - 2) // 3)
    text = [
        f"volume brick{pair}{side}\n  type storage/posix\n  option directory /srv/{pair}{side}\nend-volume\n"
        for pair in pairs
        for side in "ab"
    ]
    text += [
        f"volume mirror{pair}\n  type cluster/afr\n  subvolumes brick{pair}a brick{pair}b\nend-volume\n"
        for pair in pairs
    ]
    names = " ".join(f"mirror{pair}" for pair in pairs)
    text.append("volume names\n  type storage/posix\n  option directory /srv/names\nend-volume\n")
    text.append(f"volume all\n  type cluster/unify\n  option namespace names\n  subvolumes {names}\nend-volume\n")
    return "\n".join(text)


def parse_case(text: str, read: Callable[[str], Spec] = parse, collector: bool = True) -> Case:
    """Return a case that parses and links the text."""

    async def run(count: int) -> None:
        if not collector:
            gc.disable()
        for _ in range(count):
            link(read(text))
        gc.enable()

    async def collect() -> None:  # graphs have cycles; do not charge their collection to the next case
        gc.collect()

    return Case(run, collect)


async def specs(scale: Scale) -> Table:
    """Nothing is started, and no disk is touched."""
    texts = {volumes: mirrors(volumes) for volumes in scale.volumes}
    smallest, *larger = scale.volumes
    largest = larger[-1]
    yaml = parse(texts[smallest]).to_yaml()
    cases = [
        parse_case(texts[smallest], collector=False),
        parse_case(texts[largest], collector=False),
        parse_case(yaml, parse_yaml),
        *(parse_case(text) for text in texts.values()),
    ]
    once = attrs.evolve(scale, turns=min(scale.turns, TURNS), calls=1)
    small_work, large_work, in_yaml, small, *others = await interleave(once, cases)
    rows = [Row(f"{smallest:,} volumes, YAML", in_yaml, f"{smallest:,}, volfile", small)]
    for volumes, ours in zip(larger, others, strict=True):
        row = Row(f"{volumes:,} volumes", ours, *extrapolate(smallest, small, volumes))
        if volumes <= BOUND_VOLUMES:
            row = attrs.evolve(row, bound=f"<= {BOUND_SECONDS:g} s", met=ours.best("cpu") <= BOUND_SECONDS)
        rows.append(row)
    peer = extrapolate(smallest, small_work, largest)
    rows.append(at_most(BOUND_GROWTH, "cpu", f"{largest:,} volumes, collector off", large_work, *peer))
    about = "parse and link, against linear extrapolation from the smallest spec (CPU time)"
    return Table("specs", about, "cpu", rows)


def extrapolate(smallest: int, series: Series, volumes: int) -> tuple[str, Series]:
    """Extrapolate the smallest spec's times linearly to `volumes`. Return a label and the series."""
    factor = volumes / smallest
    scaled = Series([each * factor for each in series.wall], [each * factor for each in series.cpu])
    return f"{smallest:,} volumes x {factor:g}", scaled
