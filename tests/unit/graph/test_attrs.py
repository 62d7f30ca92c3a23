"""`lazy_attrs` classes behave like those of attrs, but generate their methods on first use."""

from __future__ import annotations

import copy
import inspect
import pickle
import pkgutil
import weakref
from importlib import import_module
from typing import ClassVar

import attrs
import pytest

import volgraph
from volgraph.graph import Call, Entry, Fd, Iatt, Loc, NewAttributes, Stat, Written, _attrs
from volgraph.graph._attrs import define, field, frozen


class Greeting:
    def greet(self):
        return "hello"


@define
class Point(Greeting):
    """A place."""

    x: int
    y: int = 2
    _hidden: int = 3
    seen: list[int] = attrs.field(factory=list, repr=False, eq=False)
    plane: ClassVar[str] = "flat"

    def greet(self):
        return f"{super().greet()} from {self.x}"

    @property
    def greeting(self):
        return super().greet()


@attrs.define
class PointOfAttrs(Greeting):
    """A place."""

    x: int
    y: int = 2
    _hidden: int = 3
    seen: list[int] = attrs.field(factory=list, repr=False, eq=False)
    plane: ClassVar[str] = "flat"


@define
class Wide(Point):
    z: int = 9


@frozen
class Fixed:
    x: int
    y: str = ""


@define(eq=False)
class ByIdentity:
    x: int = 0


@pytest.fixture
def fresh():
    """A class that was never used."""

    @define
    class Fresh:
        x: int
        y: int = 2

    return Fresh


def test_init_repr_and_eq_match_attrs():
    made, wanted = Point(1, hidden=7), PointOfAttrs(1, hidden=7)

    assert repr(made) == repr(wanted).replace("PointOfAttrs", "Point") == "Point(x=1, y=2, _hidden=7)"
    assert made == Point(1, 2, 7, [5])
    assert made != Point(1)
    assert made != wanted
    assert inspect.signature(Point) == inspect.signature(PointOfAttrs)
    assert Point.__match_args__ == PointOfAttrs.__match_args__
    assert Point.__doc__ == "A place."
    with pytest.raises(TypeError, match=r"Point.__init__\(\) missing 1 required positional argument: 'x'"):
        Point()
    with pytest.raises(TypeError, match="unhashable"):
        hash(made)


@pytest.mark.parametrize("first", ["repr", "==", "copy", "pickle", "fields", "match", "signature", "subclass"])
def test_any_operation_can_be_first_use_of_class(first, fresh):
    """The instance is created without `__init__`, as unpickling does."""
    raw = object.__new__(fresh)
    raw.x, raw.y = 1, 2

    match first:
        case "repr":
            assert repr(raw).endswith("Fresh(x=1, y=2)")
        case "==":
            assert raw == copy.copy(raw)
        case "copy":
            assert copy.copy(raw).x == 1
        case "pickle":
            raw.__setstate__({"x": 5, "y": 6})
            assert raw.__getstate__() == {"x": 5, "y": 6}
        case "fields":
            assert attrs.has(fresh)
            assert [field.name for field in attrs.fields(fresh)] == ["x", "y"]
        case "match":
            match raw:
                case fresh(x, y):
                    assert (x, y) == (1, 2)
        case "signature":
            assert list(inspect.signature(fresh).parameters) == ["x", "y"]
        case "subclass":

            @attrs.define
            class Subclass(fresh):
                z: int = 3

            assert (Subclass(1).x, Subclass(1).z) == (1, 3)
    assert fresh(4) == fresh(4, 2)


def test_methods_are_generated_on_first_use(fresh, monkeypatch):
    made = []
    real = attrs.define
    monkeypatch.setattr(_attrs.attrs, "define", lambda cls, **how: made.append(how) or real(cls, **how))

    assert fresh.__slots__ == ("x", "y", "__weakref__")
    assert made == []
    fresh(1), fresh(2)
    assert len(made) == 1
    assert fresh(1) == fresh(1)
    assert len(made) == 2


def mixed(decorate, declare):
    @decorate
    class Mixed:
        x: int
        _y: int = 2
        late: int = declare(init=False)
        seen: list = declare(factory=list)
        count: int = declare(init=False, default=0)
        only: str = declare(kw_only=True, default="")

        def __attrs_post_init__(self):
            object.__setattr__(self, "late", self.x + self.count)

    return Mixed


def outcome(cls, args, named):
    try:
        made = cls(*args, **named)
    except TypeError as error:
        return str(error)
    return made.x, made._y, made.late, made.seen, made.count, made.only


@pytest.mark.parametrize("args", [(), (1,), (1, 3), (1, 3, [4]), (1, 3, [4], "surplus")])
@pytest.mark.parametrize("named", [{}, {"x": 5}, {"y": 6}, {"_y": 6}, {"only": "z"}, {"count": 7}, {"instance": 1}])
@pytest.mark.parametrize("kind", ["define", "frozen"])
def test_first_instantiation_handles_arguments_like_attrs(kind, args, named):
    ours, theirs = mixed(getattr(_attrs, kind), field), mixed(getattr(attrs, kind), attrs.field)

    assert outcome(ours, args, named) == outcome(theirs, args, named)


def test_first_instances_do_not_share_factory_defaults():
    cls = mixed(define, field)

    assert cls(1).seen is not cls(1).seen


def test_first_instance_of_frozen_class_is_immutable():
    with pytest.raises(attrs.exceptions.FrozenInstanceError):
        mixed(frozen, field)(1).x = 2
    with pytest.raises(attrs.exceptions.FrozenInstanceError):
        del mixed(frozen, field)(1).x


def test_converters_and_attrs_factories_are_supported():
    @define
    class Converted:
        x: int = field(converter=int)

    @define
    class Derived:
        x: int = 1
        y: int = attrs.Factory(lambda self: self.x + 1, takes_self=True)

    @define
    class OfAttrs:
        x: list = attrs.field(factory=list)

    assert (Converted("4").x, Derived().y, OfAttrs().x) == (4, 2, [])


def test_attrs_accepts_every_class_of_volgraph():
    """Else a mistake in a class would show only when its first object is created."""
    names = [each.name for each in pkgutil.walk_packages(volgraph.__path__, "volgraph.")]
    names += [
        each.name
        for top in ("graph", "translators")
        for each in pkgutil.walk_packages(import_module(f"volgraph.{top}").__path__, f"volgraph.{top}.")
    ]
    modules = [import_module(name) for name in names if not name.endswith(("__main__", ".upath", ".plugin"))]
    classes = {each for module in modules for each in vars(module).values() if isinstance(each, type)}

    assert len([attrs.fields(each) for each in classes if "__attrs_attrs__" in vars(each)]) > 300


def test_super_and_inheritance_work_in_lazy_classes():
    assert Point(1).greet() == Wide(1).greet() == "hello from 1"
    assert Point(1).greeting == "hello"
    assert repr(Wide(1, z=4)) == "Wide(x=1, y=2, _hidden=3, z=4)"
    assert Wide.plane == "flat"


def test_instances_are_slotted_and_support_weakrefs():
    made = ByIdentity()

    with pytest.raises(AttributeError):
        made.other = 1
    assert not hasattr(made, "__dict__")
    assert weakref.ref(made)() is made


def test_frozen_instances_are_hashable_and_immutable():
    made = Fixed(1)

    assert {made: "found"}[Fixed(1)] == "found"
    with pytest.raises(attrs.exceptions.FrozenInstanceError):
        made.x = 2
    with pytest.raises(attrs.exceptions.FrozenInstanceError):
        del made.x
    assert attrs.evolve(made, x=2) == Fixed(2)


def test_without_eq_an_object_equals_only_itself():
    made = ByIdentity()

    assert made != ByIdentity()
    assert {made, ByIdentity(), made} != {made}
    assert len({made, made}) == 1


@pytest.mark.parametrize(
    "value",
    [Loc(name=b"a"), Stat(st_size=3), Iatt(Loc().gfid, Stat()), Written(3), Entry(b"a", 1), NewAttributes(mode=1)],
    ids=lambda value: type(value).__name__,
)
def test_public_values_support_copy_pickle_and_asdict(value):
    assert pickle.loads(pickle.dumps(value)) == copy.copy(value) == attrs.evolve(value) == value
    assert type(value)(**attrs.asdict(value, recurse=False)) == value
    assert [pickle.loads(pickle.dumps(value, protocol)) for protocol in range(6)] == [value] * 6


def test_call_and_fd_compare_by_identity():
    assert Call() != Call()
    assert Fd() != Fd()
    assert attrs.evolve(Call(uid=7), gid=8).uid == 7
