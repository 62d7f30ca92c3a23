"""protocol/client: access a volume that another process serves.

client        the translator: fops and the reconnect loop
handshake     connection setup: connect, query the port map, attach to a volume, fetch a spec
connection    in-flight calls and their timeouts; the endpoints in `remote-host`
fds           the fds open on the server, which are reopened after a reconnect
locks         forwarded locks, lock owners, and warnings about long waits
xdata         adapters for GlusterFS bricks: xattr filtering and renaming, shared path lookups
"""

from .client import Client

Client.__module__ = __name__  # processes of different releases compare this name before they share a volume

__all__ = ["Client"]
