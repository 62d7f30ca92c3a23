"""Decide which version of a directory entry or an inode is right when replicas differ."""
