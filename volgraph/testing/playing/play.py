"""Play a scene, in which clients use replicated storage while disks and connections fail, and show the result."""

from __future__ import annotations

from collections.abc import Sequence

import anyio
import attrs

from .. import asked
from ..time.loop import run
from ..time.transcript import SimLivelock
from . import register, timeline
from .scene import Line, disks_of, read, text_of
from .simulate import innermost
from .stage import Factory, Files, MakesStore, Played, Stage, quiet, refuse_others, seeded

STEPS_MAX = 2000, 100_000
"""The livelock limits on task steps: at one instant, and in total. Nine disks and four clients need a tenth of them."""
NO_PAUSE = "something tries again and again without a pause: let it wait between two tries, as by anyio.sleep(1)"


@attrs.frozen(eq=False)
class Story:
    """The outcome of a scene. `wrong` describes the violated guarantee in one sentence, or is ""."""

    scene: Sequence[Line]
    played: Played
    kind: str
    """The category of the violation."""
    wrong: str

    @property
    def fault(self) -> Exception | None:
        """The first unexpected exception from the store, meaning one that is not an `OSError`."""
        return next((done.fault for done in self.played.done if done.fault), None)

    @property
    def replay(self) -> str:
        return text_of(self.scene)

    def __str__(self) -> str:
        table = timeline.table(self.scene, self.played)
        return f"wrong: {self.wrong}\n{table}" if self.wrong else table

    def __repr__(self) -> str:
        return f"Story({self.replay!r})"

    def svg(self) -> str:
        """Return the timeline as an SVG image."""
        return timeline.svg(self.scene, self.played, self.wrong)

    def _repr_svg_(self) -> str:
        """Let notebooks display the story as an image."""
        return self.svg()


def play(
    scene: str,
    factory: Factory | None = None,
    *,
    store: MakesStore | None = None,
    copies: int = 2,
    seed: int = 0,
    backend: str = "asyncio",
) -> Story:
    """Play a scene and return its `Story`.

    For example: `print(play("0 one put x; 10 a power", lambda copies: Afr("mirror", copies)))`.

    `factory(copies)` creates the translator over the disks; a put then writes and syncs a file. Alternatively, `store`
    is your own class, constructed from one `Volume` per disk, with `async put(key, value)` and `async get(key)`. If
    both are given, `store` gets the single `Volume` over the translator.

    In the scene, the clients `one` to `four` can do `put KEY`, `get KEY`, `loses DISK`, `silent DISK`, `finds DISK` and
    `dies`. The disks `a`, `b` and so on can do `power`, `dies`, `back`, `full`, `room`, `sick` and `well`. At the end
    all faults are cleared, and a client named `last` reads every key. Equal arguments give equal stories.
    """
    if factory is None and store is None:
        raise ValueError("name what to play with: play(scene, factory) for a translator, or play(scene, store=...)")
    refuse_others(factory, disks_of(copies))
    story = perform(read(scene, copies), factory, store or Files, copies, seed, backend)
    if story.wrong:
        asked.found = story
    return story


def perform(
    scene: Sequence[Line], factory: Factory | None, store: MakesStore, copies: int, seed: int, backend: str = "asyncio"
) -> Story:
    async def main() -> Played:
        async with anyio.create_task_group() as tasks:
            stage = Stage(copies, seed, tasks, factory, store)
            await stage.start()
            played = await stage.play(scene)
            await stage.stop()
        return played

    try:
        with seeded(seed), quiet():
            played = run(main, seed, backend, *STEPS_MAX).value
    except Exception as raised:
        raised.__notes__.pop()  # drop the list of recent tasks, which are internal and mean nothing to the user
        error = SimLivelock(NO_PAUSE) if isinstance(raised, SimLivelock) else innermost(raised)
        error.add_note(f"in the scene {text_of(scene)!r}")
        raise error from None
    return Story(scene, played, *(register.wrong(played.done, played.strict, played.losses) or ("", "")))
