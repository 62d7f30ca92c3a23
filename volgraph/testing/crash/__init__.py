"""Crash-consistency testing: the states in which a power loss may leave a disk."""
