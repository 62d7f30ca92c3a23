"""Xattrs that translators above a cluster store on its objects.

Their prefix is that of a brick's internal xattrs, but they belong to the object, so every copy of it must have them.
"""

KEPT_FROM_ABOVE = ("trusted.glusterfs.shard.", "trusted.glusterfs.dht")
"""The sizes of a sharded file; the layout of a directory and the target of a link file."""
