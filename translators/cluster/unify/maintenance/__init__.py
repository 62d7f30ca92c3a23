"""Operator tasks on a unify.

fsck       `volgraph heal`: compares the namespace with the children
adopt      enters orphans into the namespace
migrate    moves one file to another child
drain      `volgraph drain` and `volgraph balance`, and the rescue of a read-only disk
"""
