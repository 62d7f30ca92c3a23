"""The conformance suite: the contract of each fop, and the code that checks a translator against it."""

from .catalog import contracts

__all__ = ["contracts"]
