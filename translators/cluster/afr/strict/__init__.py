"""`strict-writes`: every acknowledged change is on a majority. `docs/design/strict-writes.md` has the protocol."""
