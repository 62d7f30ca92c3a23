"""The systemd units of a deployment.

No unit has a mount namespace of its own, as `PrivateTmp` or `ProtectSystem` would create: it would hide the control
socket from other commands, and a mount from all other processes.

Nor does a unit move the state directory. A keeper or a mount stores the ticket of a pair in root's home directory,
where root's other commands on that host can spend it while the unit is stopped. If that directory is read-only, set
`XDG_STATE_HOME` in the file `environment`.
"""

import posixpath
import re
from collections.abc import Sequence

CAPABILITIES = "CAP_CHOWN CAP_DAC_OVERRIDE CAP_FOWNER CAP_FSETID CAP_MKNOD CAP_SETFCAP CAP_SYS_ADMIN"
CONFINEMENT = (
    "# A brick keeps owners and checks permissions only as uid 0. CAP_SYS_ADMIN is for its trusted.* xattrs.",
    f"CapabilityBoundingSet={CAPABILITIES}",
    "NoNewPrivileges=yes",
    "RestrictNamespaces=yes",
    "SystemCallFilter=~@mount @swap",
    "SystemCallErrorNumber=EPERM",
)
PRIVILEGED_PORTS = range(1024)
SCRUB_INTERVAL = "30d"
SCRUB = ("--verify-every", SCRUB_INTERVAL)
STOPS_BEFORE = "# Stop before any of these that run on this host."


def home(volume: str) -> str:
    """Return the directory in which a deployment's specs and secrets are installed."""
    return f"/etc/volgraph/{volume}"


def serve_unit(volume: str, spec: str, bricks: Sequence[str], port: int) -> str:
    path = posixpath.join(home(volume), spec)
    service = [
        *_commands(volume, ["serve", path], path),
        "Restart=always",
        *CONFINEMENT,
        *["CapabilityBoundingSet=CAP_NET_BIND_SERVICE"] * (port in PRIVILEGED_PORTS),
    ]
    return _unit(volume, f"server of {spec}", [f"RequiresMountsFor={_word(brick)}" for brick in bricks], service)


def keep_unit(volume: str, spec: str, after: Sequence[str]) -> str:
    path = posixpath.join(home(volume), spec)
    service = [*_commands(volume, ["keep", *SCRUB, path], path), "Restart=always", *CONFINEMENT]
    return _unit(volume, f"keeper of {volume}", _stops_before(after), service)


def mount_unit(volume: str, spec: str, after: Sequence[str], directory: str) -> str:
    start = ["mount", "--allow-other", "--wait", "inf", posixpath.join(home(volume), spec), directory]
    dependencies = [
        *_stops_before(after),
        f"RequiresMountsFor={_word(posixpath.dirname(directory))}",
        "# With the default dependencies, the boot would not finish while the mount waits for its servers.",
        "DefaultDependencies=no",
        "After=basic.target",
        "Conflicts=shutdown.target",
        "Before=shutdown.target",
    ]
    service = [*_commands(volume, start, directory), "Restart=on-failure"]
    return _unit(volume, f"mount of {volume}", dependencies, service)


def updated(text: str, after: Sequence[str]) -> str:
    """Give the unit of a keeper or a mount the present servers, and a scrub to a keeper without options.

    Everything else stays as the operator may have edited it.
    """
    text = re.sub(rf"{re.escape(STOPS_BEFORE)}\nAfter=.*", "\n".join(_stops_before(after)), text)
    return re.sub(r"(?m)^(ExecStart=\S+ keep) (\S+)$", rf"\1 {' '.join(SCRUB)} \2", text)


def _stops_before(units: Sequence[str]) -> list[str]:
    return [STOPS_BEFORE, f"After={' '.join(units)}"]


def _commands(volume: str, start: Sequence[str], reloaded: str) -> list[str]:
    program = f"{home(volume)}/volgraph"  # a symlink that the install script creates
    return [f"ExecStart={_command(program, *start)}", f"ExecReload={_command(program, 'reload', reloaded)}"]


def _unit(volume: str, description: str, dependencies: Sequence[str], service: Sequence[str]) -> str:
    lines = [
        "# Written by `volgraph init --deploy`. To change it, use `systemctl edit`.",
        "[Unit]",
        f"Description=volgraph {description}",
        "Wants=network-online.target",
        "After=network-online.target",
        "StartLimitIntervalSec=0",
        *dependencies,
        "\n[Service]",
        "Type=notify",
        f"EnvironmentFile=-{home(volume)}/environment",
        "TimeoutStartSec=infinity",
        "RestartSec=2",
        *service,
        "\n[Install]",
        "WantedBy=multi-user.target\n",
    ]
    return "\n".join(lines)


def _word(text: str) -> str:
    """Quote a printable word for a setting that expands specifiers."""
    if re.fullmatch(r"[\w./-]+", text, re.ASCII):
        return text
    return '"' + re.sub(r'["\\]', r"\\\g<0>", text).replace("%", "%%") + '"'


def _command(*argv: str) -> str:
    return " ".join(_word(word).replace("$", "$$") for word in argv)
