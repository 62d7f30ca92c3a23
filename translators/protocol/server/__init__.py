"""protocol/server: serve volumes to clients.

server        the translator: listens and admits clients
published     the client specs that a server hands out, and their check for secrets
session       one connection: handshake, flow control, callbacks
dispatch      one call: decode the request, run the fop, encode the reply
extensions    compound requests, batched path resolution, virtual xattrs, change notifications
fds           the fd table of one client
"""

from .server import Server

Server.__module__ = __name__  # processes of different releases compare this name before they share a volume

__all__ = ["Server"]
