"""Store new files on a second volume. A key begins with the name of its volume. See docs/guide/capacity.md.

It opens data.vol and more.vol in the current directory. The application's earlier keys belong to the first.
"""

import volgraph

VOLUMES = {name: volgraph.connect_sync(f"{name}.vol", lazy=True) for name in ("data", "more")}
NEWEST = "more"


def locate(key):
    name, _, path = key.partition("/")
    return VOLUMES[name], f"/{path}"


def create(path, contents):
    """Store a new file, and return its key."""
    VOLUMES[NEWEST].put(f"/{path}", contents, if_version=None)
    return f"{NEWEST}/{path}"


def load(key):
    vol, path = locate(key)
    return vol.read_bytes(path)
