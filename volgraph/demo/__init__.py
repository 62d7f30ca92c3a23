"""The scripted demonstrations of `volgraph demo`."""
