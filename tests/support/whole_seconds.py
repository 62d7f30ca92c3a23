"""Truncate times in a simulation's output, which a change to replication may shift by milliseconds."""

import re


def whole_seconds(text: str) -> str:
    return re.sub(r"\b(\d+)\.\d+\b", r"\1", text)
