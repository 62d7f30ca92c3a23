"""Blocking wrappers: `VolumeSync` in `volume`, and `FileSync` in `file`."""
