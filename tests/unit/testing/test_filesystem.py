"""The linearizability check of file system histories, on histories with a known verdict."""

import pytest

from volgraph.graph import ROOT_GFID, Gfid
from volgraph.testing.simulation.filesystem import FopRecord, anomalies
from volgraph.testing.simulation.plan import Do

SETUP = "mkdir /d D; mkdir /e E; create D/x X; sync /; sync D"


def gfid(word):
    return Gfid(word.encode() * 16) if word.strip("/") else ROOT_GFID


def check(text):
    """Check a history in which `;` separates successive fops, `|` concurrent ones, and a capital letter is a gfid."""
    fops, power_losses = [], []
    for when, group in enumerate(f"{SETUP}; {text}".split(";")):
        if group.strip() == "power":
            power_losses.append(when + 0.5)
            continue
        for item in group.split("|"):
            call, _, error = item.partition(":")
            do, *words = call.split()
            fop = FopRecord("client", Do(do), when, returned=when + 1, error=error.strip())
            for word in words:
                if "=" in word:
                    name, value = word.split("=")
                    fop.values[name.encode()] = gfid(value) if value.isupper() else value.encode() or None
                elif len(word) == 1:
                    fop.gfid = gfid(word)
                else:
                    directory, name = word.split("/")
                    setattr(fop, "target" if fop.entry[1] else "entry", (gfid(directory), name.encode()))
            fops.append(fop)
    return list(anomalies(fops, power_losses))


LEGAL = {
    "move": "rename D/x E/y; list D; list E y=X",
    "concurrent lookups": "rename D/x E/y | lookup D/x X | lookup E/y X",
    "failed move is dropped": "rename D/x E/y: ENOTCONN; list D x=X; list E",
    "failed move takes effect late": "rename D/x E/y: ENOTCONN; list E; list E y=X; list D",
    "one of two moves wins": "rename /d E/d: EINVAL | rename /e D/e",
    "rename onto a link": "link X E/y; rename D/x E/y; list D x=X",
    "removed directory": "rmdir /e; create E/y Y: ESTALE",
    "removed file": "unlink D/x; read X: ESTALE",
    "unsynced write is lost": "write X 0=a; power; read X 0=a; read X 0=",
    "unsynced entries are lost": "unlink D/x; create D/x Y; power; list D x=X",
}
ILLEGAL = {
    "stale lookup": "unlink D/x; lookup D/x X",
    "both names": "rename D/x E/y: ENOTCONN; list E y=X; list D x=X",
    "neither name": "rename D/x E/y: ENOTCONN; list D; list E",
    "decision flips": "unlink D/x: ENOTCONN; list D; list D x=X",
    "refused change takes effect": "rmdir /d: ENOTEMPTY; unlink D/x; lookup /d: ENOENT",
    "cycle": "rename /d E/d | rename /e D/e",
    "two creations": "create E/y Y | create E/y Z",
    "creation in a removed directory": "rmdir /e | create E/y Y",
    "link revives a file": "unlink D/x; link X E/y",
    "false ESTALE": "read X: ESTALE",
    "false EEXIST": "create E/y Y: EEXIST",
    "stale read": "write X 0=a; write X 0=b; read X 0=a",
    "mixed blocks": "write X 0=a: EIO; write X 1=b: EIO; read X 0=a 1= | read X 0= 1=b",
    "corrupt block": "read X 0=a",
    "stale mode": "chmod X mode=600; lookup D/x X mode=",
    "synced write is lost": "write X 0=a; sync X; power; read X 0=",
    "synced removal is lost": "unlink D/x; sync D; power; list D x=X",
    "write after the power loss is lost": "power; write X 0=a; read X 0=",
    "write is lost before the power loss": "write X 0=a; read X 0=; stat X; power",
    "half a move is lost": "rename D/x E/y; power; list D; list E; list D",
}


@pytest.mark.parametrize("name", LEGAL)
def test_linearizable_history_passes(name):
    assert check(LEGAL[name]) == []


@pytest.mark.parametrize("name", ILLEGAL)
def test_non_linearizable_history_reports_one_anomaly(name):
    assert len(check(ILLEGAL[name])) == 1
