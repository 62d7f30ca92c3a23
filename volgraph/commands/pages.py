"""Released name of `python -m volgraph.cli.pages`."""

import sys

from ..cli.pages import main

if __name__ == "__main__":
    main(*sys.argv[1:])
