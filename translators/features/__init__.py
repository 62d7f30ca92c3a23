"""Translators that change the behaviour of a volume.

`read_only` rejects changes, `shard` splits files into blocks, and `utime` stamps changes with the client's time.
`locks` holds a brick's lock options. `index` and `snapview_client` are no-ops that let stock volfiles load.
"""
