"""The portable layers take whatever differs between operating systems from `graph/host.py`."""

import ast

import pytest

from tests.support.paths import ROOT

NOT_PORTABLE = (
    "graph/host.py",
    "graph/net/unix.py",
    "graph/runtime/local_files.py",
    "graph/runtime/mounts.py",
    "graph/runtime/processes.py",
    "graph/runtime/syscalls.py",
    "translators/common/descriptors.py",
    "translators/common/mountpoints.py",
    "translators/features/follow/extraction.py",
    "translators/storage/posix/",
    "volgraph/cli/demo/gluster.py",
    "volgraph/cli/init_import.py",
    "volgraph/cli/init_local.py",
    "volgraph/copy/replacement.py",
    "volgraph/daemon/reloads.py",
    "volgraph/fuse/",
    "volgraph/sharing/",
    "volgraph/testing/crash/",
    "volgraph/testing/model/reference.py",
    "volspec/durability.py",
)
BELOW_HOST = ("volspec/",)
"""Cannot import `graph`. It names only local files, for which `os.fsdecode` and `os.strerror` are right."""
WITHOUT_LOCAL_PATHS = (
    "graph/walk.py",
    "translators/base/",
    "translators/cluster/",
    "translators/features/shard/",
    "translators/features/trash/",
    "translators/storage/memory/",
    "volgraph/admin/heal.py",
    "volgraph/cli/heal_output.py",
    "volgraph/cli/versions.py",
    "volgraph/daemon/events.py",
    "volgraph/fsspec/transaction.py",
    "volgraph/trash.py",
    "volgraph/vfs/entry_ops.py",
    "volgraph/vfs/resolver.py",
)
"""Every path here is a volume path, which `os.path` would split and join at backslashes on Windows."""

PORTABLE = {
    "errno": """
        E2BIG EACCES EADDRINUSE EADDRNOTAVAIL EAFNOSUPPORT EAGAIN EBADF EBADMSG EBUSY ECANCELED ECHILD ECONNABORTED
        ECONNREFUSED ECONNRESET EDEADLK EDQUOT EEXIST EFBIG EHOSTUNREACH EILSEQ EINTR EINVAL EIO EISDIR ELOOP EMFILE
        EMLINK EMSGSIZE ENAMETOOLONG ENETDOWN ENETUNREACH ENFILE ENOBUFS ENODATA ENODEV ENOENT ENOLCK ENOMEM ENOPROTOOPT
        ENOSPC ENOSYS ENOTCONN ENOTDIR ENOTEMPTY ENOTSUP ENXIO EOPNOTSUPP EOVERFLOW EPERM EPIPE EPROTO EPROTONOSUPPORT
        ERANGE EROFS ESPIPE ESRCH ESTALE ETIMEDOUT EUSERS EXDEV
    """,
    "os": """
        DirEntry O_APPEND O_CREAT O_EXCL O_RDONLY O_RDWR O_TRUNC O_WRONLY PathLike R_OK SEEK_CUR SEEK_END SEEK_SET W_OK
        X_OK _exit access altsep chdir chmod close curdir devnull dup dup2 environ fdopen fchmod fspath fstat fsync
        ftruncate getcwd getpid link listdir lseek lstat makedirs mkdir open path pathsep read readinto readlink rename
        replace rmdir scandir sep set_blocking stat stat_result statvfs_result supports_dir_fd supports_fd
        supports_follow_symlinks symlink truncate umask unlink urandom utime walk write
    """,
    "select": "select",
    "signal": "SIGINT SIGTERM SIG_DFL SIG_IGN Signals getsignal raise_signal set_wakeup_fd signal valid_signals",
    "socket": """
        AF_INET AF_INET6 IPPROTO_TCP SOCK_DGRAM SOCK_STREAM SOL_SOCKET SO_ERROR SO_LINGER SO_REUSEADDR gaierror
        SHUT_WR create_server getaddrinfo gethostname socket socketpair
    """,
    "time": "gmtime localtime monotonic perf_counter perf_counter_ns sleep strftime time time_ns",
}
"""The names in use that Python has on Linux, macOS and Windows, with the same meaning."""
HOST_MODULES = {"fcntl", "grp", "msvcrt", "pwd", "resource", "syslog", "termios", "winreg"}
PATH_SYNTAX = {f"os.path.{name}" for name in ("commonpath", "dirname", "join", "normpath", "relpath", "split")}


def is_host_specific(module, name):
    return (module, name) == ("sys", "platform") or (module in PORTABLE and name not in PORTABLE[module].split())


def host_names(source, path=""):
    """Yield the line and text of each host-specific name. A module may use a name that it tests with `hasattr`."""
    nodes = list(ast.walk(ast.parse(source)))
    imported = {alias.name for node in nodes if isinstance(node, ast.Import) for alias in node.names}
    allowed = {"os.fsdecode", "os.fsencode", "os.strerror"} if path.startswith(BELOW_HOST) else set()
    for node in nodes:
        match node:
            case ast.Import(names):
                found = [alias.name for alias in names if alias.name in HOST_MODULES]
            case ast.ImportFrom(module, names, 0):
                found = [each.name for each in names if module in HOST_MODULES or is_host_specific(module, each.name)]
            case ast.Attribute(ast.Name(module), name) if module in imported and is_host_specific(module, name):
                found = [] if f'hasattr({module}, "{name}")' in source else [f"{module}.{name}"]
            case ast.Attribute(ast.Attribute(ast.Name("os"), "path"), name) if path.startswith(WITHOUT_LOCAL_PATHS):
                found = PATH_SYNTAX & {f"os.path.{name}"}
            case ast.Constant(str() | bytes() as text) if text[:6] in ("/proc/", b"/proc/"):
                found = [repr(text)]
            case _:
                continue
        yield from ((node.lineno, each) for each in found if each not in allowed)


def test_portable_layers_use_no_host_specific_names():
    files = (each for top in ("graph", "translators", "volgraph", "volspec") for each in (ROOT / top).rglob("*.py"))
    paths = sorted({each.resolve().relative_to(ROOT).as_posix() for each in files})
    found = [
        f"{path}:{line}: {name}"
        for path in paths
        if not path.startswith(NOT_PORTABLE)
        for line, name in host_names((ROOT / path).read_text("utf-8"), path)
    ]

    assert len(paths) > 300
    assert not found, "take these from graph/host.py, or use posixpath:\n" + "\n".join(found)


@pytest.mark.parametrize(
    "source",
    [
        "import errno; errno.EUCLEAN",
        "import os; os.fsdecode(name)",
        "import os; os.path.join(path, name)",
        "import sys; sys.platform",
        "from os import O_DIRECTORY",
        "def lock(): import fcntl",
        "open(f'/proc/{pid}/stat')",
    ],
)
def test_host_specific_name_is_found(source):
    assert len(list(host_names(source, "translators/cluster/example.py"))) == 1


def test_listed_paths_exist():
    assert [path for path in (*NOT_PORTABLE, *WITHOUT_LOCAL_PATHS) if not (ROOT / path).exists()] == []
