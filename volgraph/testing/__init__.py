"""The testing kit: crash-consistency tests, translator conformance, and replication under faults.

    testing.survives(work, check)                                # crash-test a program that uses open, os or pathlib
    testing.hunt(lambda copies: Afr("mirror", copies))           # search for faults that break replicated storage
    print(testing.play("0 one put x; 1 a power", ...))           # run one scene and show it as a table
    testing.check(lambda child: Meter("meter", [child]))         # check a translator against every contract
    testing.like_a_directory(lambda child: Meter("m", [child]))  # compare random steps with a plain directory
    history = testing.simulate(tree, workload, faults, seed=7)   # run a cluster under virtual time
    testing.assert_invariants(history)
    testing.assert_or_shrink(history)                            # the same, but report the smallest failing plan
    report = testing.sweep(replicate, testing.WRITEV, copies=2)  # run one change under every fault schedule
    child = testing.Fated("a", [brick], fates={...})             # inject planned faults into a child

`scenes()`, `trees()`, `workloads()` and `faults(tree)` are Hypothesis strategies. Names are imported on first use, so a
test that needs only `survives` does not load the rest.

- `conformance`: the contract of each fop (`check`).
- `model`: differential testing against a plain directory (`like_a_directory`).
- `sweeps`: one replicated change under every fault schedule (`sweep`).
- `simulation`: clients and disks under virtual time, and checks of their history (`simulate`, `play`, `hunt`).
- `crash`: the states in which a power loss may leave a disk (`survives`).
- `runtime`: virtual time and a simulated network.
- `plugin`, `mirror`: the pytest plugin and its fixtures.
- `payloads`: test data.
- `linearizable`, `workload`: public import paths for parts of `simulation`.
- `mutants`, `power_loss_mutants`: commands that plant bugs in a checkout.
"""

from importlib import import_module
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from ._common import Broken
    from .conformance.check import check
    from .crash.survives import Survived, survives
    from .model.runner import like_a_directory
    from .payloads import payload
    from .runtime.loop import run
    from .runtime.network import SimNetwork, simulated
    from .runtime.transcript import SimDeadlock, SimLivelock
    from .simulation.history import History, assert_invariants, violations
    from .simulation.hunt import Hunted, Story, hunt, play
    from .simulation.plan import Fault, Tree, afr, brick, draw_delays, draw_faults, draw_workload, node, served, unify
    from .simulation.simulate import assert_or_shrink, shrink, simulate
    from .simulation.strategies import faults, scenes, trees, workloads
    from .sweeps.injection import (
        LATE,
        OK,
        REPLY_LATE,
        REPLY_LOST,
        REQUEST_LOST,
        Fate,
        Fated,
        Phase,
        Where,
        failing,
        failing_late,
        short,
    )
    from .sweeps.operations import APPEND, CREATE, WRITEV
    from .sweeps.sweep import SweepReport, sweep, sweep_heal

_MODULES = frozenset(("conformance", "linearizable", "workload"))
_HOMES = {
    "check": ".conformance.check",
    "Broken": "._common",
    **dict.fromkeys(("Survived", "survives"), ".crash.survives"),
    **dict.fromkeys(("Hunted", "hunt"), ".simulation.hunt"),
    **dict.fromkeys(("Story", "play"), ".simulation.hunt"),
    **dict.fromkeys(("History", "assert_invariants", "violations"), ".simulation.history"),
    **dict.fromkeys(("assert_or_shrink", "shrink"), ".simulation.simulate"),
    "simulate": ".simulation.simulate",
    **dict.fromkeys(("Tree", "afr", "brick", "node", "served", "unify"), ".simulation.plan"),
    **dict.fromkeys(("Fault", "draw_delays", "draw_faults", "draw_workload"), ".simulation.plan"),
    **dict.fromkeys(("OK", "REQUEST_LOST", "REPLY_LOST", "LATE", "REPLY_LATE"), ".sweeps.injection"),
    **dict.fromkeys(("Fate", "Fated", "Phase", "Where", "failing", "failing_late", "short"), ".sweeps.injection"),
    "payload": ".payloads",
    **dict.fromkeys(("APPEND", "WRITEV"), ".sweeps.operations"),
    "CREATE": ".sweeps.operations",
    **dict.fromkeys(("SweepReport", "sweep", "sweep_heal"), ".sweeps.sweep"),
    "run": ".runtime.loop",
    "SimNetwork": ".runtime.network",
    "simulated": ".runtime.network",
    **dict.fromkeys(("SimDeadlock", "SimLivelock"), ".runtime.transcript"),
    "like_a_directory": ".model.runner",
    **dict.fromkeys(("faults", "scenes", "trees", "workloads"), ".simulation.strategies"),
}

__all__ = [
    "APPEND",
    "CREATE",
    "LATE",
    "OK",
    "REPLY_LATE",
    "REPLY_LOST",
    "REQUEST_LOST",
    "WRITEV",
    "Broken",
    "Fate",
    "Fated",
    "Fault",
    "History",
    "Hunted",
    "Phase",
    "SimDeadlock",
    "SimLivelock",
    "SimNetwork",
    "Story",
    "Survived",
    "SweepReport",
    "Tree",
    "Where",
    "afr",
    "assert_invariants",
    "assert_or_shrink",
    "brick",
    "check",
    "draw_delays",
    "draw_faults",
    "draw_workload",
    "failing",
    "failing_late",
    "faults",
    "hunt",
    "like_a_directory",
    "node",
    "payload",
    "play",
    "run",
    "scenes",
    "served",
    "short",
    "shrink",
    "simulate",
    "simulated",
    "survives",
    "sweep",
    "sweep_heal",
    "trees",
    "unify",
    "violations",
    "workloads",
]


def __getattr__(name: str) -> Any:
    if name in _MODULES:
        return import_module(f".{name}", __name__)
    if name not in _HOMES:
        raise AttributeError(f"module '{__name__}' has no attribute '{name}'")
    import_module("volgraph.graph")  # reports that Linux is required, before an import such as fcntl fails
    try:
        home = import_module(_HOMES[name], __name__)
    except ModuleNotFoundError as error:
        if str(error.name).startswith("volgraph"):
            raise
        message = f"volgraph.testing.{name} needs {error.name}: pip install 'volgraph[test]'"
        raise ModuleNotFoundError(message, name=error.name) from error
    value = globals()[name] = getattr(home, name)
    return value


def __dir__() -> list[str]:
    return sorted({*globals(), *__all__})
