"""Volfiles for a real GlusterFS: a lean brick, a bare client, a replicate over bare clients.

Written without volgraph's own printer, so that a bug in it cannot hide here.
"""

from collections.abc import Mapping, Sequence
from pathlib import Path

type Option = str | int | Path


def volume(name: str, kind: str, options: dict[str, Option], *subvolumes: str) -> str:
    """One volume of a volfile."""
    lines = [f"volume {name}", f"    type {kind}"]
    lines += [f"    option {key} {value}" for key, value in options.items()]
    if subvolumes:
        lines.append(f"    subvolumes {' '.join(subvolumes)}")
    return "\n".join([*lines, "end-volume", ""])


def brick_volfile(
    directory: Path, port: int, cache_invalidation: bool = False, transport: Mapping[str, Option] | None = None
) -> str:
    """Return the parts of glusterd's brick volfile that replication needs. The export is named after `directory`.

    With `cache_invalidation`, clients are notified of each other's changes.
    """
    exported = str(directory)
    index: dict[str, Option] = {
        "index-base": directory / ".glusterfs/indices",
        "xattrop-dirty-watchlist": "trusted.afr.dirty",
        "xattrop-pending-watchlist": "trusted.afr.",
    }
    server: dict[str, Option] = {
        "transport-type": "tcp",
        "transport.address-family": "inet",
        "transport.socket.bind-address": "127.0.0.1",
        "transport.socket.listen-port": port,
        "auth-path": exported,
        f"auth.addr.{exported}.allow": "127.0.0.1",
        **(transport or {}),
    }
    return "\n".join(
        [
            volume("posix", "storage/posix", {"directory": directory}),
            volume("locks", "features/locks", {}, "posix"),
            volume("upcall", "features/upcall", {"cache-invalidation": "on" if cache_invalidation else "off"}, "locks"),
            volume("io-threads", "performance/io-threads", {"thread-count": 4}, "upcall"),
            volume("index", "features/index", index, "io-threads"),
            volume(exported, "debug/io-stats", {}, "index"),
            volume("server", "protocol/server", server, exported),
        ]
    )


def client_volume(name: str, port: int, remote_subvolume: str, ping_timeout: int = 10) -> str:
    """Return a protocol/client volume for a loopback port. It is also a complete client volfile."""
    options: dict[str, Option] = {
        "transport-type": "tcp",
        "transport.address-family": "inet",
        "remote-host": "127.0.0.1",
        "remote-port": port,
        "remote-subvolume": remote_subvolume,
        "ping-timeout": ping_timeout,
        "send-gids": "true",
        "transport.socket.ssl-enabled": "off",
        "transport.socket.keepalive-count": 9,
        "transport.socket.keepalive-interval": 2,
        "transport.socket.keepalive-time": 20,
        "transport.tcp-user-timeout": 0,
    }
    return volume(name, "protocol/client", options)


def replicate_volfile(
    remotes: Sequence[tuple[int, str]], name: str = "mirror", more: dict[str, Option] | None = None
) -> str:
    """Return a replicate over each (port, remote subvolume). The children are `<name>-client-<n>`."""
    clients = [f"{name}-client-{number}" for number in range(len(remotes))]
    options: dict[str, Option] = {
        "afr-pending-xattr": ",".join(clients),
        "volume-id": "5f0c3a52-9a0b-4d7e-8e64-0a1b2c3d4e5f",
        "granular-entry-heal": "on",
        "use-compound-fops": "off",
        "use-anonymous-inode": "yes",
        **(more or {}),
    }
    return "\n".join(
        [
            *(
                client_volume(client, port, subvolume)
                for client, (port, subvolume) in zip(clients, remotes, strict=True)
            ),
            volume(name, "cluster/replicate", options, *clients),
        ]
    )


def heal_daemon_volfile(remotes: Sequence[tuple[int, str]], name: str = "mirror") -> str:
    """Return glustershd's volfile for that replicate. One crawl creates a file, and the next heals its data."""
    healing: dict[str, Option] = {
        "iam-self-heal-daemon": "yes",
        "self-heal-daemon": "enable",
        "heal-timeout": 5,
        "data-self-heal": "on",
        "metadata-self-heal": "on",
        "entry-self-heal": "on",
        "background-self-heal-count": 0,
        "node-uuid": "0a1b2c3d-9a0b-4d7e-8e64-5f0c3a524e5f",
    }
    return replicate_volfile(remotes, name, healing) + volume("healer", "debug/io-stats", {}, name)
