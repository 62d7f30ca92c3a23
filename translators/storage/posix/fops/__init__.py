"""The fops of a posix brick, grouped by subject.

entry_ops       lookup, creation, removal and rename; fast path resolution
readdir         directory listings
file_ops        opening, reading, writing and syncing files
attr_ops        attributes, truncation, preallocation and holes
xattr_ops       xattrs, including the changelog counters
lock_ops        locks; dispatch of all fops under `io-mode worker`
times           timestamps from GlusterFS clients, on a brick that stores them
context         shared helpers: resolving a loc or an fd, and replying to xdata requests
"""
