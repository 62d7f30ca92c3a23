"""storage/posix: a brick on a local file system, in GlusterFS's on-disk format.

`Posix` declares every fop and delegates it to a component. Each component takes its dependencies in its constructor,
and operates on a `Brick`: an open brick directory that resolves objects by name and by gfid.

    posix       the `Posix` translator
    lifecycle   options; start, disk failure, recovery and stop
    fds         the state of open files and directories
    direct_copy copies of small files that bypass the fops, for a healer in this process
    fops/       the components that implement the fops
    disk/       `Brick`, the on-disk format and the operations that maintain it
"""

from .posix import Posix

__all__ = ["Posix"]
