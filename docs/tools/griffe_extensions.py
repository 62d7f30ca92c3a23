"""Griffe extensions that adapt the API reference to this code base."""

from collections.abc import Iterator
from typing import Any

import griffe

DECORATORS = {"define", "frozen"}
MODES = {"mode", "permissions", "umask"}


class Tidy(griffe.Extension):
    """Remove noise from signatures and headings."""

    def on_function_instance(self, *, func: griffe.Function, **_: Any) -> None:
        for parameter in func.parameters:
            if parameter.name in MODES and str(parameter.default).isdigit():
                parameter.default = oct(int(str(parameter.default)))

    def on_attribute_instance(self, *, attr: griffe.Attribute, **_: Any) -> None:
        if attr.labels == {"instance-attribute"} or str(attr.value).startswith("property("):
            attr.value = None  # not a default, but an expression in `__init__` or a descriptor

    def on_class_members(self, *, cls: griffe.Class, **_: Any) -> None:
        """List the values of an enum in one block, unless they have docstrings of their own."""
        values = [member for member in cls.members.values() if member.name.isupper()]
        is_enum = any(str(base).endswith("Enum") for base in cls.bases)
        if is_enum and cls.docstring and not any(value.docstring for value in values):
            lines = "".join(f"{value.name} = {value.value}\n" for value in values)
            cls.docstring.value += f"\n\n```python\n{lines}```"
            for value in values:
                cls.del_member(value.name)


class AttrsFields(griffe.Extension):
    """Give attrs classes the constructor signature that attrs generates at run time."""

    def on_package(self, *, pkg: griffe.Module, **_: Any) -> None:
        # Read all fields before changing any, because subclasses inherit them.
        classes = {cls.path: (cls, dict(parameters(cls))) for cls in attrs_classes(pkg)}
        for cls, named in classes.values():
            for name, field in own_fields(cls).items():
                if isinstance(field.value, griffe.ExprCall):
                    field.value = named[name].default if name in named else None
                if name in named and not field.docstring:
                    cls.del_member(name)  # the signature says all there is to say
            if "__init__" not in cls.members:
                signature = griffe.Parameters(griffe.Parameter("self"), *named.values())
                cls.set_member("__init__", griffe.Function("__init__", parameters=signature))


def is_attrs(cls: griffe.Class) -> bool:
    return any(decorator.callable_path.rpartition(".")[2] in DECORATORS for decorator in cls.decorators)


def attrs_classes(module: griffe.Module) -> Iterator[griffe.Class]:
    for member in module.members.values():
        if member.is_alias:
            continue
        if member.is_module:
            yield from attrs_classes(member)
        elif member.is_class and is_attrs(member):
            yield member


def own_fields(cls: griffe.Class) -> dict[str, griffe.Attribute]:
    attributes = (each for each in cls.members.values() if not each.is_alias and each.is_attribute)
    return {each.name: each for each in attributes if each.annotation and "instance-attribute" in each.labels}


def parameters(cls: griffe.Class) -> Iterator[tuple[str, griffe.Parameter]]:
    """Yield the name and the constructor parameter of each field, those of base classes first."""
    for base in filter(is_attrs, [*reversed(cls.mro()), cls]):
        for name, field in own_fields(base).items():
            default = field.value
            if isinstance(default, griffe.ExprCall) and default.canonical_path.endswith(".field"):
                given = {each.name: each.value for each in default.arguments if isinstance(each, griffe.ExprKeyword)}
                if given.get("init") == "False":
                    continue
                default = "..." if "factory" in given else given.get("default")
            kind = griffe.ParameterKind.positional_or_keyword
            yield name, griffe.Parameter(name.lstrip("_"), annotation=field.annotation, kind=kind, default=default)
