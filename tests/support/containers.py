"""Hosts on a private network, each with a real systemd as PID 1.

A host has its own root directory, cgroup, and mount, PID, network, IPC and UTS namespaces. Of this machine it sees only
/usr, Python and the checkout, all read-only. It has no units but targets and the journal, and cannot change kernel
settings. Its root directory survives a reboot, and its boot ID changes.
"""

import os
import shlex
import shutil
import signal
import subprocess
import sys
import sysconfig
import tempfile
import uuid
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path

import pytest

from tests.support.paths import ROOT
from tests.support.waiting import HANG_SECONDS, wait_until

SYSTEMD = Path("/usr/lib/systemd")
ENVIRONMENT = {"PATH": "/usr/local/bin:/usr/sbin:/usr/bin", "HOME": "/root", "LANG": "C.UTF-8"}
NAMESPACES = ("--mount", "--pid", "--net", "--ipc", "--uts", "--cgroup")
UNITS = ("*.target", "*.slice", "systemd-journald.service", "systemd-journald.socket", "systemd-exit.service")

# Holds the switch's namespaces. Hosts copy its mount table, so that a boot keeps no other test's file system busy.
SWITCH = """
findmnt -rno TARGET | grep "^$0/.*/.*/" | xargs -r umount -ncl
echo ready
exec cat
"""

# Runs as PID 1 of a host's new namespaces.
BOOT = """
ip link add name eth0 address "$MAC" type veth peer name "$NAME" netns "$SWITCH"
nsenter --net="$SWITCH" ip link set dev "$NAME" master switch up
ip address add "$ADDRESS/24" dev eth0
ip link set dev eth0 up

mount -n --bind -o dev,exec,suid "$DISK" "$DISK"
cd "$DISK"
mount -n --bind -o ro /usr usr
mount -n --bind .local usr/local
mount -n --bind .units usr/lib/systemd/system
for hooks in usr/lib/systemd/system-*/; do mount -n -t tmpfs -o ro none "$hooks"; done
mount -n --bind -o ro "$PYTHON" opt/python
mount -n --bind -o ro "$PACKAGES" opt/packages
mount -n --bind -o ro "$CHECKOUT" opt/checkout
mount -n -t proc proc proc
mount -n --bind -o ro proc/sys proc/sys
mount -n -t sysfs -o ro sysfs sys
mount -n -t cgroup2 cgroup2 sys/fs/cgroup
mount -n -t tmpfs tmpfs tmp
mount -n -t tmpfs -o mode=755 tmpfs run
cat proc/sys/kernel/random/uuid >run/boot_id
mount -n --bind -o ro run/boot_id proc/sys/kernel/random/boot_id
mkdir run/log
mount -n --bind var/log run/log
mount -n -t tmpfs -o mode=755 tmpfs dev
cp -a /dev/null /dev/zero /dev/full /dev/random /dev/urandom /dev/tty /dev/fuse dev
ln -s pts/ptmx dev/ptmx
pivot_root . mnt
umount -n --lazy /mnt
mount -n --make-rshared /
exec env -i container=test setpriv \
    --bounding-set=-sys_time,-sys_module,-sys_rawio,-sys_boot,-syslog,-audit_control,-audit_read,-mac_admin \
    /usr/lib/systemd/systemd --unit=multi-user.target
"""

# Writes each frame that enters the switch to a file until stdin closes, then prints the number of frames that it lost.
CAPTURE = """
import select, socket, struct, sys
ETH_P_ALL, SO_RCVBUFFORCE, SOL_PACKET, PACKET_STATISTICS = 3, 33, 263, 6
tap = socket.socket(socket.AF_PACKET, socket.SOCK_RAW, socket.htons(ETH_P_ALL))
tap.setsockopt(socket.SOL_SOCKET, SO_RCVBUFFORCE, 1 << 28)
print("ready", flush=True)
with open(sys.argv[1], "wb") as file:
    while tap in select.select([tap, sys.stdin], [], [])[0]:
        frame, source = tap.recvfrom(1 << 17)
        if source[2] != socket.PACKET_OUTGOING:
            file.write(frame)
print(struct.unpack("II", tap.getsockopt(SOL_PACKET, PACKET_STATISTICS, 8))[1])
"""

PYTHON = f"""#!/bin/sh
export PYTHONPATH=/opt/checkout:/opt/packages LD_LIBRARY_PATH=/opt/python/lib
exec /opt/python/bin/python{sysconfig.get_python_version()} "$@"
"""

FILES = {
    "etc/passwd": "root:x:0:0::/root:/bin/sh\nnobody:x:65534:65534::/:/bin/false\n",
    "etc/group": "root:x:0:\nnogroup:x:65534:\n",
    "etc/nsswitch.conf": "passwd: files\ngroup: files\nhosts: files\n",
    "etc/systemd/journald.conf": "[Journal]\nStorage=volatile\nReadKMsg=no\nAudit=\n",
    ".local/bin/python": PYTHON,
    ".local/bin/volgraph": '#!/bin/sh\nexec /usr/local/bin/python -P -m volgraph "$@"\n',
}
DIRECTORIES = "dev etc/systemd/system home mnt opt/checkout opt/packages opt/python proc root run srv sys tmp usr"


def own_cgroup():
    """Return this process's directory in the cgroup v2 hierarchy, or None."""
    mounts = [line.split() for line in Path("/proc/mounts").read_text().splitlines()]
    path = Path("/proc/self/cgroup").read_text().rpartition("0::/")[2].strip()
    return next((Path(point, path) for _, point, kind, *_ in mounts if kind == "cgroup2"), None)


def require_containers():
    for program in ("unshare", "nsenter", "setpriv", "pivot_root", "ip", "chattr", SYSTEMD / "systemd"):
        if not shutil.which(program, path=ENVIRONMENT["PATH"]):
            pytest.skip(f"NOT RUN: {program} (apt install systemd iproute2 e2fsprogs)")
    cgroup = own_cgroup()
    if os.geteuid() != 0 or not os.path.exists("/dev/fuse") or not cgroup or not os.access(cgroup, os.W_OK):
        pytest.skip("NOT RUN: systemd in a container (needs root, /dev/fuse and a writable cgroup v2)")
    probe = ["unshare", *NAMESPACES, "--fork", "sh", "-ec", "ip link add type bridge; ip link add type veth"]
    if subprocess.run(probe, env=ENVIRONMENT, capture_output=True).returncode:
        pytest.skip("NOT RUN: systemd in a container (needs namespaces, bridges and veth)")


def _run(command, check=True, **options):
    # No pipes, and a timeout for the whole group: killing only nsenter would leave its child running.
    limited = ["timeout", str(1.5 * HANG_SECONDS), *command]
    with tempfile.TemporaryFile("w+") as stdout, tempfile.TemporaryFile("w+") as stderr:
        done = subprocess.run(limited, stdin=subprocess.DEVNULL, stdout=stdout, stderr=stderr, umask=0o022, **options)
        stdout.seek(0)
        stderr.seek(0)
        done.stdout, done.stderr = stdout.read(), stderr.read()
    assert not (check and done.returncode), f"{command[-1]}: exit {done.returncode}\n{done.stdout}{done.stderr}"
    return done


def _write(path, text):
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(text)
    path.chmod(0o755 if text.startswith("#!") else 0o644)


class Host:
    """One machine. It is off until `boot` is called."""

    def __init__(self, network, name, number):
        self.network, self.name, self.number = network, name, number
        self.address = f"192.0.2.{number}"
        self.root = network.directory / name
        self._unshare = self._cgroup = self._init = None

    def path(self, path):
        """Return where a file of the host's disk is on this machine. The host's mounts do not apply."""
        return self.root / path.lstrip("/")

    def create_root(self):
        for directory in (*DIRECTORIES.split(), "var/lib", "var/log", "var/tmp", ".units/sysinit.target.wants"):
            self.path(directory).mkdir(parents=True)
        for name in ("bin", "sbin", "lib", "lib64"):
            self.path(name).symlink_to(f"usr/{name}")
        self.path("etc/mtab").symlink_to("../proc/self/mounts")
        addresses = "".join(f"{host.address} {host.name}\n" for host in self.network.hosts)
        identity = {
            "etc/hostname": f"{self.name}\n",
            "etc/machine-id": f"{uuid.uuid4().hex}\n",
            "etc/hosts": f"127.0.0.1 localhost\n{addresses}",
        }
        for name, text in (FILES | identity).items():
            _write(self.path(name), text)
        for pattern in UNITS:
            for unit in (SYSTEMD / "system").glob(pattern):
                shutil.copy(unit, self.path(".units"), follow_symlinks=False)
        self.path(".units/sysinit.target.wants/systemd-journald.service").symlink_to("../systemd-journald.service")

    @property
    def running(self):
        return self._unshare is not None

    def boot(self):
        """Start systemd, and return when it accepts commands. Its units may still be starting."""
        assert not self.running
        self._cgroup = Path(tempfile.mkdtemp(prefix="volgraph-test-", dir=own_cgroup()))
        settings = {
            "NAME": self.name,
            "DISK": self.root,
            "ADDRESS": self.address,
            "MAC": f"02:00:00:00:00:{self.number:02x}",
            "SWITCH": self.network.namespace,
            "PYTHON": sys.base_prefix,
            "PACKAGES": sysconfig.get_path("purelib"),
            "CHECKOUT": ROOT,
        }
        in_cgroup = ("sh", "-ec", 'echo $$ >"$0/cgroup.procs"; exec "$@"', self._cgroup)
        unshare = ("setpriv", "--pdeathsig=KILL", "unshare", *NAMESPACES, "--propagation=private", "--kill-child")
        log = self.path("var/log/boot")
        with log.open("w") as output:
            self._unshare = subprocess.Popen(
                [*in_cgroup, "nsenter", f"--mount={self.network.mounts}", *unshare, "sh", "-euc", BOOT],
                env=ENVIRONMENT | settings,
                stdin=subprocess.DEVNULL,
                stdout=output,
                stderr=output,
                start_new_session=True,
                umask=0o022,
            )

        def find_init():
            assert self._unshare.poll() is None, log.read_text()
            scope = self._cgroup / "init.scope/cgroup.procs"
            for pid in scope.read_text().split() if scope.exists() else ():
                with suppress(FileNotFoundError, ProcessLookupError):
                    if f"\nPPid:\t{self._unshare.pid}\n" in Path(f"/proc/{pid}/status").read_text():
                        return int(pid)
            return None

        self._init = wait_until(find_init, f"systemd on {self.name}")
        wait_until(Path(f"/proc/{self._init}/root/run/systemd/private").exists, f"systemd's socket on {self.name}")
        self.run("systemctl start basic.target")

    def shut_down(self):
        """Stop all units in order, then switch off."""
        self.run("systemctl --no-block --job-mode=replace-irreversibly start exit.target", check=False)
        self._unshare.wait(HANG_SECONDS)
        self.switch_off()

    def switch_off(self):
        """Disconnect the host and kill its processes, so that its peers get no notice. Unsynced writes survive."""
        if not self.running:
            return
        self.network.ip("link", "delete", "dev", self.name, check=False)  # a shutdown removes it too
        if self._unshare.poll() is None:
            with suppress(ProcessLookupError):
                os.kill(self._init or self._unshare.pid, signal.SIGKILL)
        self._unshare.wait()
        wait_until(lambda: "populated 0" in (self._cgroup / "cgroup.events").read_text(), f"{self.name} to stop")
        for directory, _, _ in os.walk(self._cgroup, topdown=False):
            os.rmdir(directory)
        self._unshare = self._cgroup = self._init = None

    def enter(self):
        """Return the prefix that runs a command on the host."""
        assert self._init, f"{self.name} is off"
        return ["nsenter", f"--target={self._init}", *NAMESPACES]

    def run(self, script, *, check=True, user=0, groups=()):
        """Run a shell script on the host. It stops at the first command that fails."""
        membership = f"--groups={','.join(map(str, groups))}" if groups else "--clear-groups"
        become = ["setpriv", f"--reuid={user}", f"--regid={user}", membership]
        return _run([*self.enter(), *become, "sh", "-ec", script], check, env=ENVIRONMENT)

    def output(self, script, **identity):
        return self.run(script, **identity).stdout.strip()

    def show(self, unit, name):
        """Return a property of a unit."""
        return self.output(f"systemctl show --value --property={name} {unit}")

    def wait_for(self, condition):
        """Wait until a shell command succeeds on the host."""
        self.run(f"until {condition}; do sleep 0.2; done")

    def journal(self, since=0):
        """Return the log of all boots, from a Unix time on."""
        directory = self.path("var/log/journal")
        return _run(
            ["journalctl", "-qo", "short-precise", "-D", directory, f"--since=@{since:.6f}"], check=False
        ).stdout


class Network:
    """A bridge in a namespace of its own, which connects the hosts to each other and to nothing else."""

    def __init__(self, directory, pid, names):
        self.directory = directory
        self.namespace, self.mounts = f"/proc/{pid}/ns/net", f"/proc/{pid}/ns/mnt"
        self.hosts = [Host(self, name, number) for number, name in enumerate(names, 1)]

    def ip(self, *words, check=True):
        command = ["nsenter", f"--net={self.namespace}", "ip", *words]
        subprocess.run(command, env=ENVIRONMENT, check=check, capture_output=True)

    def administer(self, script):
        """Run a shell script in `directory`, with an `ssh root@HOST COMMAND` that reaches only the running hosts."""
        tools = self.directory / ".tools"
        clean = ["env", "-i", *(f"{name}={value}" for name, value in ENVIRONMENT.items())]
        cases = "".join(
            f'root@{host.name}|root@{host.address}) shift; exec {shlex.join([*clean, *host.enter()])} sh -c "$*" ;;\n'
            for host in self.hosts
            if host.running
        )
        _write(tools / "ssh", f"#!/bin/sh\ncase $1 in\n{cases}esac\nexit 255\n")
        _write(tools / "volgraph", f'#!/bin/sh\nexec {shlex.quote(sys.executable)} -m volgraph "$@"\n')
        settings = {"PATH": f"{tools}:{ENVIRONMENT['PATH']}", "PYTHONPATH": ROOT, "HOME": self.directory}
        command = ["nsenter", f"--net={self.namespace}", "sh", "-ec", script]
        return _run(command, cwd=self.directory, env=ENVIRONMENT | settings)

    @contextmanager
    def capture(self):
        """Yield a bytearray that, after the block, holds every frame that a host sent during it."""
        frames, file = bytearray(), self.directory / "capture"
        with _until_stdin_closes("nsenter", f"--net={self.namespace}", sys.executable, "-c", CAPTURE, file) as tap:
            yield frames
            assert tap.communicate(timeout=HANG_SECONDS)[0] == "0\n", "the capture lost frames"
        frames += file.read_bytes()


@contextmanager
def _until_stdin_closes(*command):
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as process:
        assert process.stdout.readline() == "ready\n"
        yield process


@contextmanager
def private_network(directory, names):
    """Yield a `Network` with a host for each name. Skip the test if this machine cannot run them."""
    require_containers()
    command = ("unshare", "--net", "--mount", "--propagation=private", "sh", "-c", SWITCH, tempfile.gettempdir())
    with _until_stdin_closes(*command) as switch, ExitStack() as stack:
        network = Network(directory, switch.pid, names)
        network.ip("link", "add", "name", "switch", "up", "type", "bridge")
        for host in network.hosts:
            host.create_root()
            stack.callback(_run, ["chattr", "-R", "-i", host.path("mnt")], check=False)  # or it cannot be removed
            stack.callback(host.switch_off)
        yield network
