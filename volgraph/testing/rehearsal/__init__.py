"""`rehearse`: run the nodes of a spec over simulated disks and servers, and report what they survive.

- `deployment`: rewrites a spec so that it touches nothing real, and finds what fails together.
- `situations`: the rows of the table, each with its scenes.
- `stage`: plays one scene on a deployment, and judges it.
- `remedies`: the options that may clear a finding.
- `report`: the results, as text and JSON.
- `search`: `rehearse`, which runs the scenes, and reruns them with each remedy.
"""
