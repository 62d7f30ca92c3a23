"""The scripted demonstrations of `volgraph demo`.

mirror   the default demo, and the helpers that all demos share
tree     `--tree`: replicas in a tree of servers
unify    `--unify`: three disks as one directory tree
gluster  `--gluster`: a real GlusterFS volume
"""
