"""Specs of one mirror, with or without strict-writes."""

from tests.support.gluster.volfiles import volume


def mirror_volume(strict, names="abc", name="mirror", options=None):
    return volume(name, "cluster/afr", {"strict-writes": "on" if strict else "off", **(options or {})}, *names)


def local_spec(directory, strict, names="abc", name="mirror", options=None, metadata="auto"):
    """Write a spec of posix bricks in `directory`, replacing the previous one, and return its path."""
    text = ""
    for each in names:
        (directory / each).mkdir(exist_ok=True)
        text += volume(each, "storage/posix", {"directory": directory / each, "metadata": metadata})
    (directory / "mirror.vol").write_text(text + mirror_volume(strict, names, name, options))
    return str(directory / "mirror.vol")
