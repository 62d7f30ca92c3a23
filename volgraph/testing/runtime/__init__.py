"""Virtual time and a simulated network, which replace the real clock and sockets.

- `loop`, `trio_loop`: deterministic event loops for asyncio and trio.
- `network`: the in-memory network, and the `Seams` of a simulated host.
- `transcript`: the event log of a run, and the guard against worker threads.
"""
