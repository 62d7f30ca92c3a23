"""protocol/server: serve volumes to clients."""

from .server import Server

Server.__module__ = __name__  # processes of different releases compare this name before they share a volume

__all__ = ["Server"]
