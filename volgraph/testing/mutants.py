"""Plant bugs and report which of them the tests catch. Run with `python -m` in a checkout."""

import os
import runpy

if __name__ == "__main__":
    if not os.path.isfile("tests/proofs/mutants/__main__.py"):
        raise SystemExit("run this in the top directory of a volgraph checkout: the installed package has no tests")
    runpy.run_module("tests.proofs.mutants", run_name="__main__")
