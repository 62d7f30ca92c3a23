"""Errnos and open flags keep their meaning between systems, because the wire has Linux's numbers."""

import errno
import json
import os
import subprocess
import sys

import anyio
import pytest

from tests.support.protocol import named_peer
from tests.support.protocol.named_peer import ALIASES, ERRNOS, WIRE_FLAGS
from volgraph.graph import host
from volgraph.graph.runtime.linux_errnos import TABLE

# The numbers in bsd/sys/errno.h, bsd/sys/fcntl.h and bsd/sys/_types/_o_sync.h of xnu, the kernel of macOS.
MACOS_ERRNOS_FROM_1 = """
    EPERM ENOENT ESRCH EINTR EIO ENXIO E2BIG ENOEXEC EBADF ECHILD EDEADLK ENOMEM EACCES EFAULT ENOTBLK EBUSY EEXIST
    EXDEV ENODEV ENOTDIR EISDIR EINVAL ENFILE EMFILE ENOTTY ETXTBSY EFBIG ENOSPC ESPIPE EROFS EMLINK EPIPE EDOM ERANGE
    EAGAIN EINPROGRESS EALREADY ENOTSOCK EDESTADDRREQ EMSGSIZE EPROTOTYPE ENOPROTOOPT EPROTONOSUPPORT ESOCKTNOSUPPORT
    ENOTSUP EPFNOSUPPORT EAFNOSUPPORT EADDRINUSE EADDRNOTAVAIL ENETDOWN ENETUNREACH ENETRESET ECONNABORTED ECONNRESET
    ENOBUFS EISCONN ENOTCONN ESHUTDOWN ETOOMANYREFS ETIMEDOUT ECONNREFUSED ELOOP ENAMETOOLONG EHOSTDOWN EHOSTUNREACH
    ENOTEMPTY EPROCLIM EUSERS EDQUOT ESTALE EREMOTE EBADRPC ERPCMISMATCH EPROGUNAVAIL EPROGMISMATCH EPROCUNAVAIL ENOLCK
    ENOSYS EFTYPE EAUTH ENEEDAUTH EPWROFF EDEVERR EOVERFLOW EBADEXEC EBADARCH ESHLIBVERS EBADMACHO ECANCELED EIDRM
    ENOMSG EILSEQ ENOATTR EBADMSG EMULTIHOP ENODATA ENOLINK ENOSR ENOSTR EPROTO ETIME EOPNOTSUPP ENOPOLICY
    ENOTRECOVERABLE EOWNERDEAD EQFULL
"""
MACOS_ERRNOS = {"EWOULDBLOCK": 35} | {name: number for number, name in enumerate(MACOS_ERRNOS_FROM_1.split(), 1)}
MACOS_FLAGS = {
    "O_RDONLY": 0,
    "O_WRONLY": 1,
    "O_RDWR": 2,
    "O_ACCMODE": 3,
    "O_NONBLOCK": 4,
    "O_APPEND": 8,
    "O_SHLOCK": 0x10,
    "O_EXLOCK": 0x20,
    "O_ASYNC": 0x40,
    "O_SYNC": 0x80,
    "O_NOFOLLOW": 0x100,
    "O_CREAT": 0x200,
    "O_TRUNC": 0x400,
    "O_EXCL": 0x800,
    "O_EVTONLY": 0x8000,
    "O_NOCTTY": 0x2_0000,
    "O_DIRECTORY": 0x10_0000,
    "O_SYMLINK": 0x20_0000,
    "O_DSYNC": 0x40_0000,
    "O_CLOEXEC": 0x100_0000,
    "O_NOFOLLOW_ANY": 0x2000_0000,
    "O_EXEC": 0x4000_0000,
}
RENUMBERED = """
import anyio, asyncio, ctypes, errno, json, os, runpy, shutil, ssl, sys, tempfile, uuid
script, errnos, flags = json.loads(sys.argv.pop())
for module, prefix, numbers in (errno, "E", errnos), (os, "O_", flags):
    for name in [name for name in vars(module) if name.startswith(prefix)]:
        delattr(module, name)
    vars(module).update(numbers)
errno.errorcode = {number: name for name, number in errnos.items()}
sys.platform = "darwin"
runpy.run_path(script, run_name="__main__")
"""

ARRIVES_AS = {name: ALIASES.get(name, name) for name in ERRNOS}
FLAGS_ARRIVE_AS = {name: "O_DSYNC O_SYNC" if name.endswith("SYNC") else name for name in WIRE_FLAGS}
COMPOSITE_FLAGS = {"O_ACCMODE", "O_FSYNC", "O_NDELAY", "O_RSYNC", "O_SEARCH", "O_TMPFILE"}
"""These include one of `WIRE_FLAGS`."""
MESSAGES = dict(TABLE.values())


def check_codecs(done):
    assert done.returncode == 0, done.stderr
    seen = json.loads(done.stdout)
    assert seen["coded"] == {sent: [[host.LINUX_ERRNOS[name], name]] * 4 for sent, name in ARRIVES_AS.items()}
    assert seen["raised"] == {sent: [[name, MESSAGES[name]]] * 3 for sent, name in ARRIVES_AS.items()}
    assert seen["flags_sent"] == WIRE_FLAGS
    assert seen["flags_received"] == FLAGS_ARRIVE_AS
    assert set(seen["own_errnos_sent"]) <= {host.LINUX_ERRNOS["EIO"]}
    assert set(seen["own_flags_sent"]) <= COMPOSITE_FLAGS
    assert seen["modes"] == ["prw-r-----"] * 2


@pytest.mark.linux
def test_table_has_the_numbers_and_messages_of_linux():
    known = {number: name for number, (name, _) in TABLE.items() if hasattr(errno, name)}

    assert known.keys() == errno.errorcode.keys()
    assert [getattr(errno, name) for name in known.values()] == list(known)
    assert [os.strerror(number) for number in TABLE] == list(MESSAGES.values())


def test_every_errno_and_flag_crosses_a_socket_in_both_directions(other_python):
    async def exchange():
        async with named_peer.serving() as port:
            with other_python.start(other_python.path(named_peer.__file__), str(port)) as peer:
                try:
                    with anyio.fail_after(120):
                        line = await anyio.to_thread.run_sync(peer.stdout.readline, abandon_on_cancel=True)
                    assert line, peer.stderr.read()
                    its_port, theirs = json.loads(line)
                    return theirs, await named_peer.replies_from(its_port)
                finally:
                    peer.kill()

    theirs, ours = anyio.run(exchange)

    classes = {name: type(OSError(code, "")).__name__ for name, code in ERRNOS.items()}
    expected = {sent: [name, classes[name], MESSAGES[name]] for sent, name in ARRIVES_AS.items()}
    expected |= {sent: [names] * 4 for sent, names in FLAGS_ARRIVE_AS.items()}
    assert theirs == expected
    assert ours == expected


@pytest.mark.parametrize("interpreter", ["other_python", "pyodide"])
def test_codecs_use_linux_numbers(request, interpreter):
    python = request.getfixturevalue(interpreter)

    check_codecs(python.run(python.path(named_peer.__file__)))


@pytest.mark.linux
@pytest.mark.parametrize("lacking", [(), ("ENODATA", "O_DSYNC")], ids=["macos", "without-enodata"])
def test_codecs_translate_the_published_numbers_of_macos(lacking):
    tables = [{name: table[name] for name in table if name not in lacking} for table in (MACOS_ERRNOS, MACOS_FLAGS)]
    command = [sys.executable, "-c", RENUMBERED, json.dumps([named_peer.__file__, *tables])]

    assert [MACOS_ERRNOS[name] for name in ("EAGAIN", "ENOTCONN", "ENOATTR", "EQFULL")] == [35, 57, 93, 106]
    check_codecs(subprocess.run(command, capture_output=True, text=True))
