"""Fault sweeps: run one replicated change under every fault schedule.

- `sweep`: `check_faults` and `check_heal_faults`, with the fault schedules.
- `operations`: the changes that can be swept.
- `invariants`: what must hold after each run.
- `injection`: `FaultInjector`, which injects planned faults above a child.
- `harness`: the bricks and clients of a run, driven without an event loop.
- `snapshot`: saves and restores the starting state.
"""
