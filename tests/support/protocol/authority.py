"""Test certificates, created with `openssl`."""

import shutil
import subprocess
from functools import partial
from pathlib import Path

import pytest

ERROR_INTERNAL_ERROR = 1359
CONFIG = """\
[req]
distinguished_name = names
x509_extensions = authority
[names]
[authority]
subjectKeyIdentifier = hash
basicConstraints = critical, CA:true
"""
"""Replaces the system's `openssl.cnf`, which Windows may lack."""


class Authority:
    """A certificate authority. Its own certificate is `<name>.pem` in its directory."""

    def __init__(self, directory: Path, name: str = "ca", days: int = 365) -> None:
        if shutil.which("openssl") is None:
            pytest.skip("NOT RUN: openssl")
        self.directory, self.name = directory, name
        (directory / "openssl.cnf").write_text(CONFIG)
        self._run("req", "-x509", *self._new(name), "-days", str(days))

    def issue(self, name: str, host: str = "", days: int = 365) -> dict[str, str]:
        """Issue a certificate for this name and host, and return the TLS options that use it."""
        extension = self.directory / f"{name}.ext"
        extension.write_text(f"subjectAltName = {host}\n" if host else "")
        self._run("req", *self._new(name), "-out", f"{name}.csr")
        signing = ("-CA", f"{self.name}.pem", "-CAkey", f"{self.name}.key", "-CAcreateserial")
        self._run(
            "x509",
            "-req",
            "-in",
            f"{name}.csr",
            *signing,
            "-days",
            str(days),
            "-extfile",
            extension,
            "-out",
            f"{name}.pem",
        )
        return self.options(name)

    def intermediate(self, name: str) -> Authority:
        """Return an authority in the same directory whose certificate this one has signed."""
        below = Authority(self.directory, name)
        signing = ("-CA", f"{self.name}.pem", "-CAkey", f"{self.name}.key", "-CAcreateserial")
        self._run("x509", "-in", f"{name}.pem", *signing, "-out", f"{name}.signed")
        (self.directory / f"{name}.signed").replace(self.directory / f"{name}.pem")
        return below

    def options(self, name: str) -> dict[str, str]:
        files = {"own-cert": f"{name}.pem", "private-key": f"{name}.key", "ca-list": f"{self.name}.pem"}
        return {"enabled": "on", **{key: str(self.directory / file) for key, file in files.items()}}

    def _new(self, name: str) -> tuple[str, ...]:
        key = ("-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:prime256v1", "-nodes", "-keyout", f"{name}.key")
        out = ("-out", f"{name}.pem") if name == self.name else ()
        return ("-config", "openssl.cnf", *key, "-subj", f"/CN={name}", *out)

    def _run(self, *args: str | Path) -> None:
        run = partial(subprocess.run, ["openssl", *args], cwd=self.directory, capture_output=True, text=True)
        try:
            done = run()
        except OSError as error:
            if getattr(error, "winerror", None) != ERROR_INTERNAL_ERROR:
                raise
            done = run()  # Wine occasionally fails to create a process, which then has not run
        assert done.returncode == 0, done.stderr
