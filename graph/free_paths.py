"""Making a file without a look at its path first. Over the wire that look costs a round.

A `create` or `mknod` may bring its path under `FREE_PATH_KEY`, written as for `glances`. The server then takes the look
itself. It answers EOPNOTSUPP, and makes nothing, unless the path still leads to the directory of the call and the name
is free. A mirror takes the file back on its other copies then. After that answer the caller looks, and calls again
without the key.

Only a node whose `checks_free_paths` is true may get the key: any other one would make the file unchecked.
"""

FREE_PATH_KEY = "volgraph.free-path"
