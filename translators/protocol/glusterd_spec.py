"""Validation of fetched specs, and the defaults that a spec from glusterd omits."""

from __future__ import annotations

import attrs

from volgraph.volspec import Option, Problem, Spec, SpecError, Volume, Word

NOT_FROM_AFAR = frozenset(("storage/posix", "protocol/server"))
"""Types that a fetched spec may not use, because they would let a server access or export a local directory."""


def refuse_local_types(spec: Spec, source: str) -> None:
    """Raise `SpecError` if a fetched spec uses a type in `NOT_FROM_AFAR`."""
    refused = [volume for volume in spec.volumes.values() if volume.type.text in NOT_FROM_AFAR]
    if refused:
        hint = "save the spec, read it, and open the file"
        raise SpecError(
            Problem(f"a fetched spec may not use {each.type.text}", source, each.type.position, each.name.text, hint)
            for each in refused
        )


def complete(spec: Spec, host: str) -> None:
    """Add the options that a spec from glusterd omits.

    - A client without a host connects to the host that supplied the spec.
    - An afr accepts every brick. glusterd never starts a brick on the wrong disk, and it flags each brick that it adds
      or replaces for healing. An afr that also checked membership would quarantine those bricks until the operator
      accepted them, and could not start while one is down.
    """
    spec.volumes.update({name: _completed(volume, host) for name, volume in spec.volumes.items()})


def _completed(volume: Volume, host: str) -> Volume:
    missing = {
        "protocol/client": ("remote-host", host),
        "cluster/afr": ("known-children", "off"),
        "cluster/replicate": ("known-children", "off"),
    }
    key, value = missing.get(volume.type.text, ("", ""))
    if not key or key in volume.option_map:
        return volume
    return attrs.evolve(volume, options=(*volume.options, Option(Word(key), Word(value))))
