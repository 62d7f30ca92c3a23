"""The conformance suite: the contract of each fop, and the code that checks a translator against it."""
