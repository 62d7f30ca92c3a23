"""The hint for a missing optional dependency."""

import sys
from importlib.util import find_spec

from .status.text import quoted

EXTRAS = frozendict(cryptography="cipher", hypothesis="test", obstore="bucket", shtab="cli")
"""The extra of each package without which a feature refuses to run."""


def install_hint(package: str) -> str:
    """Return a hint with the command that installs `package` for this interpreter, from any directory.

    For a package of one of volgraph's extras, the hint names that too. The command does not: volgraph is not on PyPI,
    so an installer could fetch an unrelated package.
    """
    python = quoted(sys.executable or "python")
    has_pip = find_spec("pip") is not None  # uv creates environments without it
    install = f"{python} -m pip install" if has_pip else f"uv pip install --python {python}"
    run = f"run: {install} {quoted(package)}"
    return f"install volgraph with the extra '{EXTRAS[package]}', or {run}" if package in EXTRAS else run
