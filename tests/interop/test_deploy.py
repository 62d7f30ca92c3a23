"""The directories of `init --deploy`, installed by the guide's commands on hosts that run a real systemd.

Most tests share one cluster, and leave it running.
"""

import json
import os
import re
import shlex
import ssl
import stat
import struct
import tempfile
import time
from contextlib import contextmanager
from pathlib import Path

import pytest

from tests.support.containers import private_network
from tests.support.docs import code_blocks
from tests.support.paths import ROOT
from tests.support.reloading import apply_diff
from tests.support.waiting import HANG_SECONDS, wait_until

HOME, BRICK, POINT = "/etc/volgraph/data", "/srv/data", "/mnt/data"
SPEC = f"{HOME}/data.vol"
TICKETS = "/root/.local/state/volgraph/tickets"
MOUNT, KEEPER = "volgraph-data-mount", "volgraph-data-keep"
ANNA, BEN, STAFF = 1001, 1002, 2000
CONTENTS = "the-contents-of-a-private-file"


def guide(words):
    """Return the manual's shell example that contains `words`."""
    blocks = code_blocks("docs/guide/deploy.md") + code_blocks("docs/reference/deployments.md")
    (block,) = (text for language, text in blocks if language == "sh" and words in text)
    return block


def python(program):
    return f"python -c {shlex.quote(program)}"


def serve_unit(server):
    return f"volgraph-data-serve-{server.name}"


def wait_until_active(host, unit):
    host.wait_for(f"systemctl --quiet is-active {unit}")


def wait_until_healthy(host):
    host.run(f"volgraph heal --until-healthy {HANG_SECONDS} {SPEC}")


def stored(server, name):
    return server.path(BRICK) / name


def wait_until_stored(server, name, text):
    server.wait_for(f"grep -qsx {text} {BRICK}/{name}")


def kill(host, unit):
    """Kill a unit's main process, and wait until systemd has restarted it."""
    restarts = int(host.show(unit, "NRestarts"))
    host.run(f"kill -KILL {main_pid(host, unit)}")
    host.wait_for(f"[ $(systemctl show --value --property=NRestarts {unit}) -gt {restarts} ]")
    wait_until_active(host, unit)


def main_pid(host, unit):
    pid = int(host.show(unit, "MainPID"))
    assert pid, f"{unit} is not running on {host.name}"
    return pid


def assert_refuses_writes(app):
    assert app.run(f"touch {POINT}/lost", check=False).returncode
    assert os.listdir(app.path(POINT)) == []


def assert_boots_without_mount(app):
    wait_until_active(app, "multi-user.target")
    assert app.show(MOUNT, "ActiveState") == "activating"
    assert_refuses_writes(app)


def passwords(spec):
    found = re.findall(rb"option password (\S+)", spec.read_bytes())
    assert found
    return found


@contextmanager
def unrestricted_server(host, spec):
    """Run a server as root, without the restrictions of the generated unit."""
    host.run(f"systemd-run --unit=unrestricted --service-type=notify volgraph serve {spec}")
    try:
        yield
    finally:
        host.run("systemctl stop unrestricted")


@contextmanager
def checked_journals(network):
    """Print what the hosts log during the block, for the report of a failure. No process may crash."""
    start = time.time()
    try:
        yield
    finally:
        logged = "".join(host.journal(start) for host in network.hosts)
        print(logged)
    assert not re.findall(r".*(?:Traceback|internal error|timed out\. Killing).*", logged)


@contextmanager
def booted(*names):
    # Not below tmp_path: if this process is killed, an immutable directory would break the cleanup of later runs.
    with tempfile.TemporaryDirectory() as directory, private_network(Path(directory), names) as network:
        for host in network.hosts:
            host.boot()
        yield network


@pytest.fixture(scope="module")
def installed():
    """The guide's cluster, installed in reverse order: the client first, and the first server last."""
    create, *install_servers, install_client, status = guide("init --deploy").splitlines()
    with booted("srv1", "srv2", "srv3", "app") as network:
        app = network.hosts[-1]
        with checked_journals(network):
            network.administer(create)
            network.administer(install_client)
            for install in reversed(install_servers):
                assert_refuses_writes(app)
                network.administer(install)
            network.administer(status)
            wait_until_active(app, MOUNT)
        yield network


@pytest.fixture
def network(installed):
    with checked_journals(installed):
        for host in installed.hosts:  # a test that has failed may have left something stopped
            if not host.running:
                host.boot()
            host.run("cd /etc/systemd/system; systemctl start volgraph-*.service")
        yield installed


@pytest.fixture
def servers(network):
    return network.hosts[:-1]


@pytest.fixture
def app(network):
    return network.hosts[-1]


@pytest.fixture
def pair():
    """Two servers and a client, on which nothing is installed yet."""
    with booted("srv1", "srv2", "app") as network, checked_journals(network):
        yield network


def install_pair(network):
    network.administer("for host in srv2 srv1; do sh cluster/servers/$host/install.sh root@$host; done")
    network.administer("sh cluster/client/install.sh root@app")
    wait_until_active(network.hosts[-1], MOUNT)


# --- installation -----------------------------------------------------------------------------------------------------


def test_systemd_analyze_accepts_units_without_warning(network):
    for host in network.hosts:
        done = host.run("systemd-analyze verify --man=no /etc/systemd/system/volgraph-*.service")
        assert done.stdout + done.stderr == ""


def test_secrets_are_private_and_no_host_has_authority_key(network):
    authority = (network.directory / "cluster/authority/ca.key").read_bytes()
    secrets = [b"PRIVATE KEY", *passwords(network.directory / "cluster/client/data.vol")]
    for host in network.hosts:
        files = {path: path.read_bytes() for path in host.path("/etc").rglob("*") if stat.S_ISREG(path.lstat().st_mode)}
        assert not [path for path, data in files.items() if authority in data]
        private = [path for path, data in files.items() if any(secret in data for secret in secrets)]
        assert {stat.S_IMODE(path.stat().st_mode) for path in private} == {0o600}
        assert not [secret for secret in secrets if secret.decode() in host.journal()]
        assert host.output("find /tmp -name client.key") == ""


@pytest.mark.soak
def test_script_warns_only_on_another_server(network):
    assert "another server" not in network.administer("sh cluster/servers/srv1/install.sh root@srv1").stderr
    assert "another server" in network.administer("! sh cluster/servers/srv1/install.sh root@srv3").stderr


# --- owners and permissions -------------------------------------------------------------------------------------------


def test_servers_run_as_root_with_reduced_capabilities(servers):
    chown, dac_override, fowner, fsetid, sys_admin, mknod, setfcap = (1 << bit for bit in (0, 1, 3, 4, 21, 27, 31))
    for server in servers:
        lines = server.output(f"cat /proc/{main_pid(server, serve_unit(server))}/status").splitlines()
        status = {name: values for name, *values in map(str.split, lines)}
        assert set(status["Uid:"]) == {"0"}
        assert status["NoNewPrivs:"] == ["1"]
        assert int(status["CapEff:"][0], 16) == chown | dac_override | fowner | fsetid | sys_admin | mknod | setfcap


def test_bricks_keep_owners_set_id_bits_devices_and_file_capabilities(servers, app):
    top = f"{POINT}/owners"
    capability = struct.pack("<5I", 0x02000000, 1 << 13, 0, 0, 0)  # cap_net_raw=p
    app.run(f"install -d -m 2775 -g {STAFF} {top}")
    app.run(
        f"cd {top}; mkdir -m 700 d; echo x >d/f; ln d/f link; ln -s d symlink; touch setgid; chmod 2755 setgid",
        user=ANNA,
        groups=[STAFF],
    )
    app.run(f"cd {top}; mknod device c 1 3; touch given; chown {BEN}:{BEN} given; chmod 4700 given")
    app.run(python(f"import os; os.setxattr('{top}/given', 'security.capability', {capability})"))
    expected = [
        f"d drwx--S--- {ANNA} {STAFF} 0:0",
        f"link -rw-r--r-- {ANNA} {STAFF} 0:0",
        f"symlink lrwxrwxrwx {ANNA} {STAFF} 0:0",
        f"setgid -rwxr-sr-x {ANNA} {STAFF} 0:0",
        f"device crw-r--r-- 0 {STAFF} 1:3",
        f"given -rws------ {BEN} {BEN} 0:0",
    ]
    listing = "stat -c '%n %A %u %g %t:%T' d link symlink setgid device given"
    assert app.output(f"cd {top}; {listing}").splitlines() == expected
    wait_until_healthy(app)
    for server in servers:
        assert server.output(f"cd {BRICK}/owners; {listing}").splitlines() == expected
        assert os.getxattr(stored(server, "owners/given"), "security.capability") == capability


@pytest.mark.nightly
def test_mount_and_bricks_deny_access_to_other_users(app):
    app.run(f"install -d -o {ANNA} {POINT}/anna")
    app.run(f"cd {POINT}/anna; echo public >public; umask 077; echo private >private", user=ANNA)
    assert app.output(f"cat {POINT}/anna/private", user=ANNA) == "private"
    for line in ("cat private", "touch new", "rm -f public", "truncate -s 0 public"):
        assert "Permission denied" in app.run(f"cd {POINT}/anna; {line}", user=BEN, check=False).stderr

    # Without a mount, no kernel checks the call before the bricks do.
    app.run(f"cp -a {HOME} /home/ben; chown -hR {BEN} /home/ben")
    may_read_checkout = "--inh-caps=+dac_read_search --ambient-caps=+dac_read_search"
    as_ben = f"setpriv --reuid={BEN} --regid={BEN} --clear-groups {may_read_checkout}"
    done = app.run(f"cd /home/ben; {as_ben} volgraph cat data.vol:/anna/public data.vol:/anna/private", check=False)
    assert done.stdout == "public\n", done.stderr
    assert "Permission denied" in done.stderr


def test_application_in_group_opens_volume_beside_mount_also_after_renewal(network, app):
    def application(text, groups):
        program = f"import volgraph\nwith volgraph.open_sync('{SPEC}') as vol: vol.write_text('/group/f', '{text}')"
        return app.run(python(program), user=ANNA, groups=groups, check=False)

    app.run(f"echo storage:x:{STAFF}: >>/etc/group; install -d -o {ANNA} {POINT}/group")
    assert "PermissionError" in application("early", [STAFF]).stderr
    try:
        network.administer(guide("--group"))
        network.administer("volgraph renew cluster; sh cluster/client/install.sh root@app")
        done = application("written", [STAFF])
        assert (done.returncode, done.stderr) == (0, "")
        assert app.output(f"cat {POINT}/group/f; stat -c ' %u' {POINT}/group/f") == f"written {ANNA}"
        assert app.run(f"volgraph check {SPEC}; volgraph status {SPEC}", user=ANNA, groups=[STAFF]).stderr == ""
        assert "PermissionError" in application("outsider", []).stderr
    finally:
        network.administer("sh cluster/client/install.sh --group root root@app")
    assert "PermissionError" in application("revoked", [STAFF]).stderr


@pytest.mark.nightly
def test_unit_serves_xattr_brick_that_unrestricted_server_has_written(servers, app):
    server = servers[2]
    server.run(f"systemctl stop {serve_unit(server)}")
    with unrestricted_server(server, f"{HOME}/data.{server.name}.vol"):
        app.run(f"echo old >{POINT}/existing")
        wait_until_healthy(app)
    gfid = os.getxattr(stored(server, "existing"), "trusted.gfid")
    server.run(f"systemctl start {serve_unit(server)}")
    app.run(f"cd {POINT}; mv existing moved; echo new >existing")
    wait_until_healthy(app)
    assert stored(server, "moved").read_text() == "old\n"
    assert os.getxattr(stored(server, "moved"), "trusted.gfid") == gfid
    assert os.getxattr(stored(server, "existing"), "trusted.gfid") != gfid


# --- failures ---------------------------------------------------------------------------------------------------------

# Appends numbered lines to an open file, and replaces another file, until /run/stop exists. /run/pause pauses it.
WRITER = f"""
import itertools, os, pathlib, sys, time
os.mkdir(top := "{POINT}/" + sys.argv[1])
with open(f"{{top}}/log", "ab", buffering=0) as log:
    for number in itertools.count():
        if os.path.exists("/run/stop"):
            break
        while os.path.exists("/run/pause"):
            pathlib.Path("/run/paused").touch()
            time.sleep(0.01)
        log.write(b"%d\\n" % number)
        os.fsync(log.fileno())
        pathlib.Path(top, "new").write_text(str(number))
        os.rename(f"{{top}}/new", f"{{top}}/last")
        print(number, flush=True)
        time.sleep(0.3)
"""


@contextmanager
def writing(app, name, servers=None):
    """Run a writer that must see no error and lose nothing. Yield a function that waits for it to make progress.

    `servers` are those that have a replica in the end, by default all.
    """
    output, errors, status = (app.path(f"/root/{name}.{suffix}") for suffix in ("out", "err", "status"))
    output.touch()
    writer = f"{python(WRITER)} {name} >{output.name} 2>{errors.name}"
    app.run(f"cd /root; rm -f /run/stop /run/pause; (set +e; {writer}; echo $? >{status.name}) &")

    def wait_for_progress():
        before = output.read_text().count("\n")
        wait_until(lambda: status.exists() or output.read_text().count("\n") > before + 1, "the writer")
        assert not status.exists(), errors.read_text()

    try:
        wait_for_progress()
        yield wait_for_progress
        wait_for_progress()
    finally:
        app.run("touch /run/stop")
    assert wait_until(lambda: status.exists() and status.read_text()) == "0\n", errors.read_text()
    wait_until_healthy(app)
    for host, top in [(app, POINT), *((server, BRICK) for server in servers or app.network.hosts[:-1])]:
        assert host.run(f"cat {top}/{name}/log").stdout == output.read_text()
        assert host.run(f"cat {top}/{name}/last").stdout == output.read_text().split()[-1]


@pytest.mark.nightly
def test_writer_sees_no_error_while_one_server_is_killed_and_then_all_restart(servers, app):
    with writing(app, "restarted") as wait_for_progress:
        kill(servers[0], serve_unit(servers[0]))
        servers[0].run(f"systemctl stop {serve_unit(servers[0])}")
        wait_for_progress()
        # A change that is in flight at the moment when the quorum is lost does fail, because its outcome is unknown.
        app.run("touch /run/pause")
        app.wait_for("test -e /run/paused")
        for server in servers[1:]:
            server.run(f"systemctl stop {serve_unit(server)}")
        app.wait_for("! ss -Htn state established state close-wait | grep -q :24007")
        app.run("rm /run/pause")
        for server in servers[:2]:
            server.run(f"systemctl start {serve_unit(server)}")
        wait_for_progress()
        servers[2].run(f"systemctl start {serve_unit(servers[2])}")


@pytest.mark.nightly
def test_hint_starts_stopped_server(servers, app):
    servers[1].run(f"systemctl stop {serve_unit(servers[1])}")
    for name in (SPEC, POINT):
        app.wait_for(f"volgraph status {name} | grep -q 'run on srv2'")
        (hint,) = re.findall(r"run on srv2: (.*)", app.output(f"volgraph status {name}"))
        assert hint == f"systemctl start {serve_unit(servers[1])}"
    servers[1].run(hint)
    wait_until_healthy(app)


@pytest.mark.nightly
def test_keeper_heals_crashed_server_without_any_client(servers, app):
    app.run(f"cd {POINT}; echo old >changed; touch removed")
    wait_until(stored(servers[0], "removed").exists)
    servers[0].switch_off()
    app.run(f"cd {POINT}; echo new >changed; rm removed; echo new >added")
    app.shut_down()
    assert not stored(servers[0], "added").exists()
    servers[0].boot()
    for name in ("changed", "added"):
        wait_until_stored(servers[0], name, "new")
    servers[0].wait_for(f"test ! -e {BRICK}/removed")
    app.boot()
    wait_until_active(app, MOUNT)


@pytest.mark.nightly
def test_killed_mount_is_replaced_without_exposing_bare_directory(app):
    watcher = f"""
import os, time
seen, disk = set(), os.stat("/mnt").st_dev
busy = os.open("{POINT}", os.O_RDONLY)
while not os.path.exists("/run/watched"):
    try:
        state = "bare" if os.stat("{POINT}").st_dev == disk else "mounted"
    except OSError:
        state = "dead"
    if state not in seen:
        seen.add(state)
        print(state, flush=True)
    time.sleep(0.001)
"""
    app.run(f"echo before >{POINT}/remounted; {python(watcher)} >/root/seen &")
    app.wait_for("test -s /root/seen")
    kill(app, MOUNT)
    app.run(f"echo after >>{POINT}/remounted; touch /run/watched")
    assert app.output("cat /root/seen").split() == ["mounted", "dead"]
    assert app.output(f"cat {POINT}/remounted").split() == ["before", "after"]

    app.run(f"systemctl stop {MOUNT}")
    assert POINT not in app.output("cat /proc/mounts")
    assert_refuses_writes(app)
    app.run(f"systemctl start {MOUNT}")


@pytest.mark.nightly
def test_unit_leaves_working_mount_of_another_process_alone(app):
    app.run(f"systemctl stop {MOUNT}; volgraph mount --background --wait {HANG_SECONDS} {SPEC} {POINT}")
    mounts = app.output(f"grep {POINT} /proc/self/mountinfo")
    assert app.run(f"systemctl start {MOUNT}", check=False).returncode
    app.run(f"systemctl stop {MOUNT}; touch {POINT}/still-mounted")
    assert app.output(f"grep {POINT} /proc/self/mountinfo") == mounts
    app.run(f"volgraph unmount {POINT}; systemctl start {MOUNT}")


@pytest.mark.nightly
def test_reboot_of_all_hosts_with_client_and_stale_server_first(servers, app):
    stale, crashed, last = servers
    app.run(f"echo old >{POINT}/rebooted")
    service = f"exec >{POINT}/open; while echo unsynced; do sleep 0.5; done"
    app.run(f"systemd-run --property=After={MOUNT}.service sh -c '{service}'")
    wait_until_healthy(app)
    stale.shut_down()
    app.run(f"echo new >{POINT}/rebooted; sync {POINT}/rebooted")
    crashed.switch_off()
    last.shut_down()
    app.shut_down()  # without a quorum, and with a service that waits for one

    app.boot()
    assert_boots_without_mount(app)
    stale.boot()
    wait_until_active(stale, "multi-user.target")
    assert app.run(f"volgraph status {SPEC}", check=False).returncode
    assert_boots_without_mount(app)
    assert stored(stale, "rebooted").read_text() == "old\n"

    crashed.boot()
    wait_until_active(app, MOUNT)
    assert app.output(f"cat {POINT}/rebooted; echo newer >{POINT}/rebooted") == "new"
    last.boot()
    for server in servers:
        wait_until_stored(server, "rebooted", "newer")
        wait_until_active(server, KEEPER)
    wait_until_healthy(app)


@pytest.mark.soak
@pytest.mark.parametrize("is_running", [False, True])
def test_replaced_disk_is_refilled_by_guide_commands(network, servers, app, is_running):
    server = servers[1]
    app.run(f"echo kept >{POINT}/replaced")
    wait_until_healthy(app)
    if is_running:
        server.run(f"find {BRICK} -mindepth 1 -delete")
    else:
        server.run(f"systemctl stop {serve_unit(server)}; rm -r {BRICK}; mkdir {BRICK}")
        for verb in ("status", "serve"):
            assert server.run(f"volgraph {verb} {HOME}/data.{server.name}.vol", check=False).returncode == 1
        assert server.run(f"systemctl start {serve_unit(server)}", check=False).returncode
    assert os.listdir(server.path(BRICK)) == []
    network.administer(guide("--new-disk root@srv2"))
    wait_until_healthy(app)
    assert stored(server, "replaced").read_text() == "kept\n"


@pytest.mark.soak
def test_stale_one_of_two_servers_waits_for_its_peer(pair):
    stale, current, app = pair.hosts
    pair.administer(f"volgraph init --deploy cluster data.vol srv1:{BRICK} srv2:{BRICK}")
    install_pair(pair)
    app.run(f"echo old >{POINT}/f")
    wait_until_healthy(app)
    stale.shut_down()
    app.run(f"echo new >{POINT}/f")
    app.shut_down()
    current.shut_down()

    app.boot()
    stale.boot()
    wait_until_active(stale, "multi-user.target")
    assert app.run(f"volgraph status --wait 10 {SPEC}", check=False).returncode
    assert_boots_without_mount(app)
    stale.shut_down()

    current.boot()  # it has the grant, so it serves alone
    wait_until_active(app, MOUNT)
    assert app.output(f"cat {POINT}/f") == "new"
    stale.boot()
    wait_until_stored(stale, "f", "new")
    wait_until_healthy(app)


def wait_until_ticket_is_on(host):
    host.wait_for(f"volgraph status --format json {SPEC} | grep -q 'ticket_holder.*root@{host.name}'")
    host.wait_for(f"ls {TICKETS} | grep -qvF .")  # the name of a spent ticket has a dot


@pytest.mark.nightly
def test_tickets_of_mount_and_keeper_outlast_a_reboot(pair):
    first, second, app = pair.hosts
    pair.administer(f"volgraph init --deploy cluster data.vol srv1:{BRICK} srv2:{BRICK}")
    install_pair(pair)
    app.run(f"echo old >{POINT}/f")
    wait_until_ticket_is_on(app)
    for server in (first, second):
        server.run(f"systemctl stop {KEEPER}")
    for host in (app, first, second):  # no client is left to spend the ticket
        host.shut_down()

    second.boot()
    app.boot()
    wait_until_active(app, MOUNT)
    assert app.output(f"cat {POINT}/f; echo new >{POINT}/f") == "old"
    first.boot()
    wait_until_healthy(app)

    second.run(f"systemctl stop {KEEPER}")
    app.shut_down()
    wait_until_ticket_is_on(first)
    for server in (first, second):
        server.shut_down()
    first.boot()
    assert first.output(f"volgraph cat --wait {HANG_SECONDS} {SPEC}:/f") == "new"


# --- changing a deployment --------------------------------------------------------------------------------------------


@contextmanager
def own_cluster(count=3):
    """Yield servers and a client, on which nothing is installed yet."""
    with booted(*(f"srv{number + 1}" for number in range(count)), "app") as network, checked_journals(network):
        yield network


def follow(network, commands):
    for line in commands:
        network.administer(line)


def create_cluster(network, release=None):
    create = guide("init --deploy").splitlines()[0]
    if release is None:
        network.administer(create)
    else:
        release.command(*(network.directory / word if word == "cluster" else word for word in create.split()[1:]))


def install_cluster(network):
    follow(network, guide("init --deploy").splitlines()[1:])
    wait_until_active(network.hosts[-1], MOUNT)


def replicas_in(host):
    return re.search(r"subvolumes (.*)", host.path(SPEC).read_text())[1].split()


@pytest.mark.nightly
@pytest.mark.parametrize("written_by", [None, pytest.param("0.4.0", marks=pytest.mark.soak)])
def test_three_servers_become_five_and_three_again_beside_writer(releases, written_by):
    grow, shrink = guide("--grow").splitlines(), guide("--shrink").splitlines()
    assert len(grow) == len(shrink) == 10
    assert not re.search(r"[;&|]|\bfor\b", "\n".join(grow + shrink))  # each line is one command
    with own_cluster(5) as network:
        *servers, app = network.hosts
        create_cluster(network, written_by and releases(written_by))
        install_cluster(network)
        app.run(f"head -c 3000000 /dev/urandom >/root/before; cp /root/before {POINT}")
        units = [(app, MOUNT), *((server, unit) for server in servers[1:3] for unit in (serve_unit(server), KEEPER))]
        pids = [main_pid(host, unit) for host, unit in units]

        with writing(app, "resized", servers[1:4]) as wait_for_progress:
            for line in grow:
                network.administer(line)
                wait_for_progress()
            wait_until_healthy(app)
            for server in servers:
                assert replicas_in(server) == replicas_in(app) == [each.name for each in servers]
                assert stored(server, "before").read_bytes() == app.path("/root/before").read_bytes()
            for verb in ("stop", "start"):  # five tolerate two outages
                for server in (servers[0], servers[4]):
                    server.run(f"systemctl {verb} {serve_unit(server)}")
                wait_for_progress()
            wait_until_healthy(app)

            network.administer(shrink[0])
            network.administer(f"! {shrink[-1]}")  # too early: the spec omits members
            assert len(replicas_in(app)) == 5
            network.administer(f"! {shrink[-1]} --no-start")  # unchecked, so the reload refuses it
            assert len(replicas_in(app)) == 5
            for line in shrink:
                network.administer(line)
                wait_for_progress()
            assert [main_pid(host, unit) for host, unit in units] == pids

        remaining = [*servers[1:4], app]
        assert [replicas_in(host) for host in remaining] == [["srv2", "srv3", "srv4"]] * 4
        for host in network.hosts:
            host.shut_down()
        for host in remaining:
            host.boot()
        wait_until_active(app, MOUNT)
        app.run(f"cmp /root/before {POINT}/before; cmp /root/resized.out {POINT}/resized/log")
        app.wait_for(f"volgraph status --check {SPEC}")  # the mount needs only a majority, and the scrub needs all
        assert "0 healed, 0 pending, 0 in conflict, 0 failed" in app.output(f"volgraph scrub --wait 60 {SPEC}")


def printed_steps(network, line):
    lines = network.administer(line).stdout.replace("CLIENT", "app").splitlines()
    return [each for each in lines if each.startswith(" ")]


@pytest.mark.nightly
def test_upload_service_runs_without_root_and_uses_an_added_server():
    source, _ = (text for kind, text in code_blocks("docs/guide/web-services.md") if kind == "python")
    uploads = (ROOT / "examples/web/uploads.py").read_text()
    uvicorn = f"setpriv --reuid={ANNA} --regid={STAFF} --clear-groups python -m uvicorn app:app --app-dir /srv"
    with own_cluster(4) as network:
        first, *_, added, app = network.hosts

        def upload(number):
            request = f"r.Request('http://127.0.0.1:8000/{number}', b'hello', method='PUT')"
            app.wait_for("ss -Htln | grep -q :8000")
            assert app.output(python(f"import urllib.request as r; print(r.urlopen({request}).status)")) == "200"

        create_cluster(network)
        install_cluster(network)
        app.run(f"echo storage:x:{STAFF}: >>/etc/group; chown {ANNA} {POINT}")
        network.administer(guide("--group"))
        app.run(f"printf %s {shlex.quote(source.replace('data.vol', SPEC))} >/srv/app.py")
        app.run(f"printf %s {shlex.quote(uploads)} >/srv/uploads.py")
        app.run(f"systemd-run --unit=uploads {uvicorn}")
        upload(1)

        *install, accept = printed_steps(network, f"volgraph renew cluster --grow srv4:{BRICK}")
        follow(network, [*install, "ssh root@app systemctl restart uploads", accept])
        first.run(f"systemctl stop {serve_unit(first)}")  # the new server is now needed for a majority
        upload(2)

        assert [stored(added, name).read_text() for name in ("1/1", "2/2")] == ["hello"] * 2


@pytest.mark.nightly
def test_pair_grows_and_shrinks_by_printed_steps_and_then_fails_over():
    with own_cluster() as network:
        _, *remaining, app = network.hosts
        network.administer(f"volgraph init --deploy cluster data.vol srv1:{BRICK} srv2:{BRICK}")
        install_pair(network)
        with writing(app, "resized", remaining) as wait_for_progress:
            follow(network, printed_steps(network, f"volgraph renew cluster --grow srv3:{BRICK}"))
            wait_until_healthy(app)
            follow(network, printed_steps(network, "volgraph renew cluster --shrink srv1"))
            for server in remaining:
                wait_until_healthy(app)
                server.run(f"systemctl stop {serve_unit(server)}")
                wait_for_progress()
                server.run(f"systemctl start {serve_unit(server)}")


@pytest.mark.soak
def test_dead_server_is_removed_and_added_again_by_printed_steps():
    with own_cluster(4) as network:
        *_, dead, app = network.hosts
        create_cluster(network)
        install_cluster(network)
        grow = f"volgraph renew cluster --grow srv4:{BRICK}"
        with writing(app, "returned") as wait_for_progress:
            follow(network, printed_steps(network, grow))
            dead.switch_off()
            wait_for_progress()
            status, _, forget, *installs = printed_steps(network, "volgraph renew cluster --shrink srv4")
            follow(network, [status, f"until {forget}; do sleep 2; done", *installs])  # once the clients have noticed
            dead.boot()
            wait_until_active(dead, serve_unit(dead))
            wait_for_progress()
            follow(network, printed_steps(network, grow))


@pytest.mark.nightly
def test_strict_tree_is_deployed_and_survives_loss_of_a_site():
    with own_cluster(5) as network:
        *servers, app = network.hosts
        members = " ".join(f"{server.name}:{BRICK}" for server in servers)
        network.administer(f"volgraph init --deploy cluster --tree data.vol {members}")
        follow(network, [f"sh cluster/servers/{each.name}/install.sh root@{each.name}" for each in servers])
        network.administer("sh cluster/client/install.sh root@app")
        wait_until_active(app, MOUNT)
        assert set(re.findall(r"remote-host (\w+)", app.path(SPEC).read_text())) == {"srv1", "srv3", "srv5"}
        assert captured_secrets(network, SPEC) == (0, False)
        wait_until_healthy(app)
        with writing(app, "tree") as wait_for_progress:
            for verb in ("stop", "start"):
                for server in servers[:2]:
                    server.run(f"systemctl {verb} {serve_unit(server)}")
                wait_for_progress()


@pytest.mark.nightly
def test_blame_mirror_is_converted_by_guide_commands():
    with own_cluster() as network:
        app = network.hosts[-1]
        create_cluster(network)
        for path in network.directory.glob("cluster/**/data.vol"):
            path.write_text(path.read_text().replace("strict-writes on", "strict-writes off"))
        install_cluster(network)
        app.run(f"echo old >{POINT}/f")

        opt_in = dict(code_blocks("docs/guide/blame-rules.md"))["diff"]
        apply_diff(network.directory / "cluster/client/data.vol", opt_in)
        follow(network, guide("volgraph convert").splitlines())
        wait_until_active(app, MOUNT)
        assert app.output(f"echo new >>{POINT}/f; cat {POINT}/f").split() == ["old", "new"]
        wait_until_healthy(app)
        app.run(f"cd {HOME}; sed '/cluster.afr/a option strict-writes off' data.vol >blame.vol")
        assert app.run(f"volgraph ls {HOME}/blame.vol:/", check=False).returncode


@pytest.mark.nightly
def test_larger_disks_in_turn_add_capacity_beside_writer():
    swap_disk = f"swap_disk() {{ ssh root@$1 'umount {BRICK} && mount -t tmpfs -o size=96m,mode=755 new {BRICK}'; }}\n"
    large = f"head -c 48M /dev/zero | tr '\\0' x >{POINT}/large"
    with own_cluster() as network:
        *servers, app = network.hosts
        for server in servers:
            server.run(f"mkdir {BRICK}; mount -t tmpfs -o size=32m,mode=755 old {BRICK}")
        create_cluster(network)
        install_cluster(network)
        sizes = []
        with writing(app, "enlarged"):
            for server in servers:
                sizes.append(int(app.output(f"df -m --output=size {POINT}").split()[-1]))
                network.administer(swap_disk + guide("swap_disk").replace("srv1 srv2 srv3", server.name))
        assert [*sizes, int(app.output(f"df -m --output=size {POINT}").split()[-1])] == [32, 32, 32, 96]
        app.run(f"{large}; sync {POINT}/large")


# --- TLS --------------------------------------------------------------------------------------------------------------


def presented_certificate(app, server):
    program = f"""
import socket, ssl
context = ssl.create_default_context(cafile="{HOME}/ca.pem")
context.load_cert_chain("{HOME}/client.pem", "{HOME}/client.key")
with context.wrap_socket(socket.create_connection(("{server.name}", 24007)), server_hostname="{server.name}") as tls:
    print(tls.getpeercert(binary_form=True).hex())
"""
    return bytes.fromhex(app.output(python(program)))


@pytest.mark.nightly
def test_renewed_certificates_are_presented_without_restart(network, servers, app):
    units = [(app, MOUNT), *((server, unit) for server in servers for unit in (serve_unit(server), KEEPER))]
    pids = [main_pid(host, unit) for host, unit in units]
    old = {presented_certificate(app, server) for server in servers}
    old_client = app.path(f"{HOME}/client.pem").read_text()
    with writing(app, "renewed"):
        network.administer(guide("volgraph renew cluster\n"))
    for server in servers:
        issued = network.directory / f"cluster/servers/{server.name}/server-{server.name}.pem"
        new = ssl.PEM_cert_to_DER_cert(issued.read_text())
        assert new not in old
        assert presented_certificate(app, server) == new

    # The mount and the keepers reconnect to a listener that takes the place of one server.
    listener = f"""
import contextlib, json, socket, ssl
context = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH, cafile="{HOME}/ca.pem")
context.load_cert_chain("{HOME}/server-srv1.pem", "{HOME}/server-srv1.key")
context.verify_mode = ssl.CERT_REQUIRED
listener, seen = context.wrap_socket(socket.create_server(("", 24007)), server_side=True), {{}}
while len(seen) < {len(network.hosts)}:
    with contextlib.suppress(OSError), listener.accept()[0] as tls:
        seen[tls.getpeername()[0]] = ssl.DER_cert_to_PEM_cert(tls.getpeercert(binary_form=True))
print(json.dumps(seen))
"""
    assert [main_pid(host, unit) for host, unit in units] == pids
    unit = serve_unit(servers[0])
    seen = json.loads(servers[0].output(f"systemctl stop {unit}; {python(listener)}; systemctl start {unit}"))
    assert set(seen.values()) == {(network.directory / "cluster/client/client.pem").read_text()} != {old_client}


def captured_secrets(network, spec):
    """Capture a client that logs in and writes a file. Return how many of its passwords, and whether its data, show."""
    app, size = network.hosts[-1], 100_000
    with network.capture() as frames:
        app.run(f"yes {CONTENTS} | head -c {size} >/root/f; volgraph cp --wait {HANG_SECONDS} /root/f {spec}:/captured")
    assert len(frames) > size
    return sum(password in frames for password in passwords(app.path(spec))), CONTENTS.encode() in frames


def test_capture_has_no_password_or_file_contents(network):
    assert captured_secrets(network, SPEC) == (0, False)


def test_capture_finds_password_and_file_contents_without_tls(network, servers, app):
    server = servers[0]
    plain = f"sed -e /ssl-/d -e /auto-format/d -e s/24007$/24008/ -e s,{BRICK},/srv/plain,"
    server.run(f"mkdir /srv/plain; {plain} {HOME}/data.srv1.vol >/root/plain.vol")
    app.run(f"{plain} -e /end-volume/q {SPEC} >/root/plain.vol")
    with unrestricted_server(server, "/root/plain.vol"):
        assert captured_secrets(network, "/root/plain.vol") == (1, True)


# The steps of plain `init` name no user, and work in the home directory.
IN_HOME = """
ssh() { host=$1; shift; command ssh "root@$host" "cd; $*"; }
scp() { shift; files=; while [ $# -gt 1 ]; do files="$files $1"; shift; done; tar -c $files | ssh "${1%:}" tar -xp; }
"""


def follow_plain_steps(network, command):
    """Run a command, and then each step that it prints, on the host that it names."""
    hosts, place = {host.address: host for host in network.hosts}, None
    for line in network.administer(command).stdout.splitlines():
        if not line.startswith("    "):
            place = re.match(r"Run this on ([\d.]+)", line)
        elif place:
            unit = "--unit=plain --working-directory=/root --service-type=notify --property=NotifyAccess=all"
            hosts[place[1]].run(f"systemd-run {unit} sh -c {shlex.quote(line)}")
        else:
            network.administer(IN_HOME + line)


@pytest.mark.nightly
def test_printed_steps_of_plain_init_lead_to_an_encrypted_volume_that_can_be_renewed(pair):
    *servers, app = pair.hosts
    pair.ip("address", "add", "192.0.2.100/24", "dev", "switch")  # this machine becomes a client
    follow_plain_steps(pair, f"volgraph init data.vol {' '.join(f'{each.address}:{BRICK}' for each in servers)}")
    follow_plain_steps(pair, "volgraph renew --days 9 data.authority")
    pair.administer(IN_HOME + f"scp -rp data.vol data.tls {app.address}:")

    assert captured_secrets(pair, "/root/data.vol") == (0, False)
    assert all(stored(server, "captured").exists() for server in servers)
    assert app.run("volgraph status /root/data.vol").stdout.count("expires on") == 3
    assert not any(path for host in pair.hosts for path in host.path("root").rglob("ca.key"))


@pytest.mark.soak
def test_existing_volume_keeps_its_xattr_bricks_and_gets_tls(pair):
    *servers, app = pair.hosts
    pair.administer(f"volgraph init --no-tls data.vol srv1:{BRICK} srv2:{BRICK}")
    pair.administer("ssh root@app 'cat >/root/data.vol' <data.vol")
    for server in servers:
        pair.administer(f"ssh root@{server.name} 'cat >/root/server.vol' <data.{server.name}.vol")
        server.run(f"mkdir {BRICK}; volgraph init --resume /root/server.vol")
    with unrestricted_server(servers[0], "/root/server.vol"), unrestricted_server(servers[1], "/root/server.vol"):
        app.run(f"volgraph init --resume --wait {HANG_SECONDS} /root/data.vol")
        assert captured_secrets(pair, "/root/data.vol") == (2, True)
    gfid = os.getxattr(stored(servers[0], "captured"), "trusted.gfid")

    pair.administer("volgraph init --deploy cluster data.vol")
    install_pair(pair)
    app.run(f"cd {POINT}; cmp /root/f captured; mv captured old; chown {ANNA} old")
    assert captured_secrets(pair, SPEC) == (0, False)
    wait_until_healthy(app)
    for server in servers:
        assert os.getxattr(stored(server, "old"), "trusted.gfid") == gfid
        assert stored(server, "old").stat().st_uid == ANNA
        assert "trusted.gfid" in os.listxattr(stored(server, "captured"))
