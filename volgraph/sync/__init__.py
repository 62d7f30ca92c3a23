"""Blocking wrappers: `VolumeSync` in `volume`, its state in one process in `connection`, and `FileSync` in `file`."""
