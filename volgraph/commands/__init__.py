"""Released import path of `volgraph.cli.pages`."""
