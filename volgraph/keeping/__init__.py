"""What `volgraph keep` and `volgraph serve` do beside serving: they keep every mirror of a graph healthy.

- `events`: each event is one record of the logger `volgraph`, with its facts beside the text. So a terminal, a log file
  and `--on-event` tell the same.
- `heals`: tells what the healers have done, and what they leave to a person.
- `states`: tells when the volume is down or up, and which copies are kept out. A mount does that, too.
- `staleness`: wakes the healer where a copy has missed something and nothing else would.
- `scrubs`: compares all copies by a plan, without haste.
- `on_event`: runs a person's command for each event.
- `systemd`: tells the service manager how the volume is.
- `page`, `metrics`, `latest`, `http`: show all this in a browser, and to programs. What the browser gets is in
  `browser/`.
- `idle`: ends a process that has no clients.
- `keep`: puts these together around a graph that is open.
"""
