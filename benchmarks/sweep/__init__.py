"""The table `sweep`: the CPU time per item of every interface, for each layout of a mirror, at two sizes.

- `table`: the options, the turns and the rows.
- `worker`: the process that measures one checkout, and checks each result against a plain directory.
- `workloads`: what each row does.
- `inputs`: the names, sizes, trees and orders that a seed generates.
- `subjects`: a mirror and a plain directory, with the same interfaces.
- `processes`: the servers and the mount, and the counters of all processes.

A worker imports the volgraph of any checkout, so only `table` may import other benchmarks or the tests.
"""
