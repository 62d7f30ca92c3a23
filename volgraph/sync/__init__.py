"""Blocking wrappers of `Volume` and `File`."""
