"""Simulate a whole cluster under virtual time, and check the recorded history.

Simulation of a tree of translators:

- `plan`: the tree, the workload and the faults, as data.
- `cluster`: the servers.
- `simulate`: runs a plan, and shrinks a failing one.
- `history`: the record of a run, and its invariants.

Scenes, which are short scripts of puts, gets and faults:

- `scene`: the text format, and the check of the results.
- `stage`: runs a scene and renders its timeline.
- `hunt`: `play` for one scene, and `hunt` to search for a failing one.

`linearizability` checks the history of one register, and `strategies` has the Hypothesis strategies.
"""
