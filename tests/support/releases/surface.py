"""Print the public surface of the importable volgraph as JSON. This script runs on every release."""

import asyncio
import contextlib
import inspect
import io
import json
import re
from importlib import import_module
from importlib.util import find_spec

import volgraph
from volgraph.command import main
from volgraph.graph import Types, options_of

MODULES = ("volgraph", "volgraph.graph", "volgraph.testing", "volgraph.translators", "volgraph.volspec")
if find_spec("volgraph.translators.base"):  # these are public since the third release
    MODULES += ("volgraph.admin", "volgraph.graph.status", "volgraph.translators.base")

TRANSLATOR_PACKAGES = tuple(
    f"volgraph.translators.{name}" for name in ("cluster.afr", "cluster.unify", "storage.memory", "storage.posix")
)
"""Their exported names are public, but not the members of these."""

TRANSLATOR_MEMBERS = {"accept", "balance", "drain", "heal", "health", "lines", "pending", "port", "undo_drain"}
"""The public members of built-in translators, apart from those of `Translator`."""


def parameters(value):
    """Return `(name, kind, has a default)` for each parameter, or None if `value` has no signature."""
    try:
        found = list(inspect.signature(value).parameters.values())
        if inspect.isclass(value) and [each.name for each in found] == ["args", "kwargs"]:  # those of `__new__`
            found = list(inspect.signature(value.__init__).parameters.values())[1:]
    except (TypeError, ValueError):
        return None
    return [(each.name, each.kind.name, each.default is not each.empty) for each in found]


def file_classes():
    """Return the classes of open files, which are public but not exported."""

    async def async_file():
        async with volgraph.open(volgraph.translators.Memory("brick")) as vol, await vol.open("/f", "w") as file:
            return type(file)

    with volgraph.open_sync(volgraph.translators.Memory("brick")) as vol, vol.open("/f", "w") as file:
        return {"async": asyncio.run(async_file()), "sync": type(file)}


def members(cls):
    """Return the parameters of each public member, except for those inherited from a built-in class."""
    names = {name for base in cls.__mro__ if base.__module__.startswith("volgraph") for name in vars(base)}
    return {name: parameters(getattr(cls, name, None)) for name in names if not name.startswith("_")}


def names():
    found = {}
    for module in MODULES + TRANSLATOR_PACKAGES:
        for name in import_module(module).__all__:
            value = getattr(import_module(module), name)
            found[f"{module}:{name}"] = parameters(value)
            for member, signature in members(value).items() if inspect.isclass(value) and module in MODULES else ():
                if module != "volgraph.translators" or member in TRANSLATOR_MEMBERS:
                    found[f"{module}:{name}.{member}"] = signature
    for kind, cls in file_classes().items():
        found |= {f"file:{kind}.{member}": signature for member, signature in members(cls).items()}
    return found


def options(cls):
    """Return the choices of each option key. Only an enumeration has any, and an ignored key has None."""
    found = dict.fromkeys(cls.ignored_options)
    for option in options_of(cls):
        is_enumeration = re.fullmatch(r"[\w-]+( \| [\w-]+)+", option.type.name)
        found |= dict.fromkeys(option.keys, option.type.name.split(" | ") if is_enumeration else [])
    return found


def help_text(*command):
    with contextlib.redirect_stdout(io.StringIO()) as output:
        status = main([*command, "--help"])
    assert status == 0, command
    return output.getvalue()


def flags(*command):
    """Return the flags that `--help` defines or lists as still accepted, and each `FLAG CHOICE`."""
    text = help_text(*command)
    found = set(re.findall(r"--\w+", text.partition("accepted:")[2]))
    for line in re.findall(r"^  (-.*?)(?:  |$)", text, re.MULTILINE):
        spellings = [each.split()[0] for each in line.split(", ")]
        choices = [choice for listed in re.findall(r"\{(.*?)\}", line) for choice in listed.split(",")]
        found |= {*spellings, *(f"{flag} {choice}" for flag in spellings for choice in choices)}
    return sorted(found)


if __name__ == "__main__":
    commands = ["", *re.findall(r"^ {2,4}(\w+)  ", help_text(), re.MULTILINE)]
    surface = {
        "names": names(),
        "options": {name: options(cls) for name, cls in Types().items()},
        "flags": {command: flags(*command.split()) for command in commands},
    }
    print(json.dumps(surface))
