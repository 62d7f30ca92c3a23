"""protocol/client: access a volume that another process serves."""

from .client import Client

Client.__module__ = __name__  # processes of different releases compare this name before they share a volume

__all__ = ["Client"]
