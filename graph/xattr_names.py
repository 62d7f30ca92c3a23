"""The names of the xattrs that need special treatment when a file is copied or replaced."""

ACL_KEY = "system.posix_acl_access"
LABEL_KEY = "security.selinux"
CAPABILITY = "security.capability"
"""The xattr for file capabilities. A write or a change of owner removes it."""
TRASH_KEY = "volgraph.trash"
"""A virtual xattr of the root: the name of the trash directory. Only an active trash answers it."""

XFS_XATTRS = ("trusted.SGI_", "trusted.xfs:")
FILE_SYSTEM_XATTRS = (*XFS_XATTRS, "btrfs.", "bcachefs.", "bcachefs_effective.")
"""Prefixes of the xattrs that a file system lists for its own state, such as XFS's alias of each ACL.

Bricks hide them. Those of GlusterFS do not, so whatever compares or copies xattrs skips them.
"""
HOST_XATTRS = frozenset((LABEL_KEY, "security.ima", "security.evm"))
"""The labels and signatures that each host's policy assigns. Bricks show them, but nothing compares or copies them."""

NEVER_COPIED = (
    *("trusted.afr.", "trusted.gfid", "trusted.pgfid.", "trusted.glusterfs.", "trusted.volgraph."),
    *HOST_XATTRS,
    *FILE_SYSTEM_XATTRS,
)
"""Prefixes of the xattrs by which a brick or the system describes one particular object."""
