"""features/follow: a one-way, asynchronous copy of a volume. docs/design/follow.md has the design and the format.

follow    the translator and its options
follower  when rounds run, and what `status`, `heal` and `restore` get
changes   the hook that records which objects the callers change
scanner   keeps a picture of the volume's tree up to date
sender    rounds: sends what differs between that tree and the index
reader    reads one version of a file that may be changing
objects   writes, reuses and deletes the target's objects, and saves those that the history needs
history   the rows of earlier times; expiry and thinning
clocks    how much time has passed, and which state a date means, if a clock may be wrong
restore   rebuilds files from the target; `unreadable` decides on those that the volume cannot read
extraction restores into a local directory, without the volume
retrieval selects and lists states, and verifies objects, for `restore` and `restore --check`
store     the format on the target: owner record, index segments, object keys
cache     the private local file that saves a new process from parsing the index again
state     the volume's id and the summary of the last round, on the volume's root
catalog   the temporary SQLite tables that all of these work on
target    the interface of a target; `volume` and `bucket` implement it
helpers   bounded concurrency, and a few fop sequences
"""

from .follow import Follow

__all__ = ["Follow"]
