"""Collecting the problems of running nodes."""

from __future__ import annotations

from ..admin import Diagnosable
from ..graph import children_first
from ..translator import State, Translator
from .compat import problems_from_hooks
from .problems import Code, Impact, Problem


def diagnose(node: Translator) -> list[Problem]:
    """Return what a node reports about itself and its children, without I/O.

    If the node is not up, the result includes an `OFFLINE` problem with the reason.
    """
    source = node.implementation(Diagnosable)
    problems = list(problems_from_hooks(node) if source is None else source.diagnose())
    if node.state is not State.UP and not any(_explains(problem, node) for problem in problems):
        problems.insert(0, Problem(Code.UNKNOWN, node.name, down_reason(node), impact=Impact.OFFLINE))
    return problems


def causes(top: Translator) -> list[Problem]:
    """Return why a node and those below it are not up, lowest first. A cluster uses this to advise on a child."""
    down = [node for node in children_first(top) if node.state is not State.UP]
    return [problem for node in down for problem in diagnose(node) if _explains(problem, node)]


def down_reason(node: Translator) -> str:
    """Return why a node is not up, or "" if it is."""
    if node.down_reason or node.state is not State.UNKNOWN:
        return node.down_reason
    silent = [child.name for child in node.below if child.state is State.UNKNOWN]
    return f"no reply yet from {', '.join(silent)}" if silent else "no reply yet"


def _explains(problem: Problem, node: Translator) -> bool:
    return problem.impact is Impact.OFFLINE and problem.node == node.name
