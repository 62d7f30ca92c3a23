"""Compares what pages show of a simulation: a change of replication may move an answer by some milliseconds."""

import re


def whole_seconds(text: str) -> str:
    return re.sub(r"\b(\d+)\.\d+\b", r"\1", text)
