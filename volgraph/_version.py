"""The installed version. It has a module of its own, because reading the metadata takes longer than a short command."""

from importlib.metadata import version

__version__ = version("volgraph")
