"""The path-based file API of `Volume`, built on fops.

client       the identity of a volume's calls, and how it winds fops
front        whether a call is held, and whether it may be repeated
resolver     path resolution
attr_ops     the attribute methods of `Volume`
entry_ops    its namespace methods
open_ops     how it opens and creates files
file_ops     its methods that open, read and write files
file         open files
put          the atomic replacement of a file
in_place     the files that cannot be replaced
dir_syncs    the durability of a replacement's directory entry
sources      the data of a `put`
expiry       the removal of its abandoned temporary files
dirs         directory listings
watch        the paths that other clients change
portal       event loop threads and blocking wrappers
bricks       overlapping bricks and unresponsive brick owners
"""
