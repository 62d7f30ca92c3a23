"""The daemon work of `volgraph keep` and `volgraph serve`: keeping every mirror of a graph healthy.

- `events`: each event is one structured record of the `volgraph` logger, so the terminal, a log file and `--on-event`
  all report the same.
- `heals`: reports what the healers did and what they left for the operator.
- `states`: reports when the volume goes down or up, and which replicas are quarantined. Mounts use it too.
- `staleness`: triggers a heal when a replica has missed a change and nothing else would.
- `scrubs`: compares all replicas on a schedule, throttled.
- `on_event`: runs the operator's command for each event.
- `systemd`: reports the volume's state to the service manager.
- `page`, `metrics`, `latest`, `http`: the status page and its machine-readable forms. Static files are in `browser/`.
- `idle`: stops a process that has no clients.
- `keep`: runs all of these for an open graph.
"""
