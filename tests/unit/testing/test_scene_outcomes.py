"""The check of a scene's results accepts exactly the outcomes that some order of the operations explains."""

import math
import random
from itertools import combinations, permutations

import pytest

from volgraph.testing.simulation.outcomes import Done, is_interrupted, wrong
from volgraph.testing.simulation.scene import ERASURES, WRITES


def history(text, may_tear=False):
    """Parse operations on x, such as `put x1; remove!; &append x2; get x1 x2; last`.

    `!` is a failure, `!!` one with ENOENT,
    `&` starts with the previous operation, and the value `?` is corrupt. `power` is a power loss.
    """
    done, losses, now = [], [], 0
    for part in text.split(";"):
        word, *values = part.split()
        now += 0 if word.startswith("&") else 10
        does = word.strip("&!")
        if does == "power":
            losses.append(now)
            continue
        client, does = ("last", "get") if does == "last" else ("one", does)
        error = "ENOENT" if word.endswith("!!") else "EIO" if word.endswith("!") else ""
        operation = Done(client, does, "x", now, values[-1] if values else None, now + 5, error, None, (*values[:-1],))
        operation.is_corrupt = values[-1:] == ["?"]
        operation.may_tear = operation.met_tearing_fault = may_tear and does in ("put", "append", "truncate")
        done.append(operation)
    return done, losses


def verdict(text, strict=True, may_tear=False, **options):
    done, losses = history(text, may_tear)
    return getattr(wrong(done, strict, losses, **options), "kind", "")


@pytest.mark.parametrize("erasure", ERASURES)
@pytest.mark.parametrize(
    ("text", "kind"),
    [
        ("put x1; ERASE; get; put x2; get x2", ""),
        ("put x1; ERASE; get x1", "lost"),
        ("put x1; ERASE; put x2; get", "lost"),
        ("put x1; ERASE!; get x1; get", ""),
        ("put x1; ERASE!; put x2; get x2; get", ""),
        ("put x1; ERASE!; get; get x1", "order"),
        ("put x1; ERASE!; get; power; get x1", ""),
        ("put x1; ERASE!; power; get; get x1", "order"),
        ("put x1; ERASE!; get; put x2; get", "order"),
        ("put x1; ERASE!; get; put x2; power; get", "order"),
        ("ERASE!!; put x1; get", "lost"),
        ("put x1; ERASE!!; get", ""),
        ("put x1; ERASE!; ERASE!; get; put x2; get", ""),
    ],
)
def test_failed_erasure_takes_effect_at_most_once(erasure, text, kind):
    assert verdict(text.replace("ERASE", erasure)) == kind


@pytest.mark.parametrize(
    ("text", "kind"),
    [
        ("put x1; remove!; get; get x1; get; last x1", ""),
        ("put x1; put! x2; get x2; get x1; last x2", ""),
        ("put x1; remove!; get; put x2; get", "order"),
        ("put x1; remove; get x1", "lost"),
    ],
)
def test_without_strict_reads_only_a_failed_change_may_come_and_go(text, kind):
    assert verdict(text, strict=False) == kind


@pytest.mark.parametrize(
    ("text", "kind"),
    [
        ("append x1; append x2; get x1 x2; truncate; append x3; get x3; replace x4; append x5; get x4 x5", ""),
        ("append x1; append x2; get x1", "lost"),
        ("append x1; append x2; append x3; get x1 x3", "lost"),
        ("append x1; append x2; &append x3; append x4; get x1 x4", "lost"),
        ("append x1; append x2; get x2", "order"),
        ("append x1; append x2; append x3; get x2 x1 x3", "order"),
        ("append x1; append x2; get x1 x2 x2", "repeated"),
        ("append x1; get x7 x1", "strange"),
        ("append x1; remove; append x2; get x1 x2", "order"),
        ("append x1; append! x2; append x3; get x1 x3; get x1 x3 x2", ""),
        ("append x1; append! x2; get x1 x2; append x3; get x1 x3", "order"),
        ("append x1; append! x2; get x1 x2; power; append x3; get x1 x3", ""),
    ],
)
def test_file_holds_each_append_once_and_in_order(text, kind):
    assert verdict(text) == kind


@pytest.mark.parametrize(
    ("seen", "kind"),
    [("x1 x2 x3", ""), ("x1 x3 x2", ""), ("x1 x2", ""), ("x1 x3", ""), ("x1", "lost"), ("x3", "order")],
)
def test_one_of_two_concurrent_appends_may_overwrite_the_other(seen, kind):
    assert verdict(f"append x1; append x2; &append x3; get {seen}") == kind


@pytest.mark.parametrize(
    ("text", "is_legal"),
    [
        ("put x1; put! x2; get ?", True),
        ("put x1; put! x2; last!", True),
        ("put x1; put x2; &get ?", True),
        ("append! x1; append x2; get ?", True),
        ("append x1; append! x2; get x1 ?", True),
        ("append x1; truncate!; append! x2; get ?", True),
        ("append x1; append! x2; get ?", False),
        ("put x1; &put x2; last!", False),
        ("put x1; put x2; get ?", False),
        ("put! x1; put x2; get ?", False),
        ("put! x1; put x2; last!", False),
        ("append! x1; truncate; append x2; get ?", False),
        ("replace x1; replace! x2; get ?", False),
    ],
)
def test_only_an_unfinished_change_in_place_excuses_damage(text, is_legal):
    assert (verdict(text, may_tear=True) == "") == is_legal
    assert verdict(text, may_tear=False) in ("strange", "unreadable")


@pytest.mark.parametrize(
    ("text", "expected"),
    [("put x1", False), ("put x1; put! x2", True), ("put x1; get!", True), ("put! x1; put x2", False)],
)
def test_failure_counts_as_interruption_until_a_change_succeeds(text, expected):
    done, _ = history(f"{text}; get!")

    assert is_interrupted(done, done[-1].called - 1) == expected


def test_many_attempts_to_write_one_value_are_judged_without_trying_all_subsets():
    assert verdict("put! x1; " * 40 + "put x2; get x1; put x3; get x1") == ""
    assert verdict("put! x1; put x2; get x1; put x3; get x1") == "order"


def test_long_history_of_failed_changes_is_judged_without_trying_all_orders():
    names = [f"x{number}" for number in range(60)]
    appends = "; ".join(f"append! {name}; remove!" for name in names)

    assert verdict(f"{appends}; last {' '.join(names)}") == ""
    assert verdict(f"append y; {appends}; get x0; last y {' '.join(names)}") != ""


def has_order(done):
    """Try every order of the acknowledged operations and of every subset of the failed ones."""
    acked, failed = [each for each in done if each.acked], [each for each in done if not each.acked]
    subsets = (subset for size in range(len(failed) + 1) for subset in combinations(failed, size))
    return any(explains(order) for subset in subsets for order in permutations([*acked, *subset]))


def explains(order):
    contents, latest_call = (), -math.inf
    for each in order:
        latest_call = max(latest_call, each.called)
        if each.settled < latest_call or (each.does == "get" and each.contents != contents):
            return False
        contents = (*contents, each.value) if each.does == "append" else each.contents
    return True


def random_history(rng):
    done, names, now = [], [], 0.0
    ways = rng.choice((("put", "replace"), ("append", "append", "replace")))
    for number in range(5):
        does = rng.choice((*ways, "remove", "get", "get"))
        now += rng.choice((0.4, 1.1)) if does != "append" else 1.1  # concurrent appends have their own rule
        values = rng.sample(names, rng.randint(0, min(len(names), len(ways) - 1))) if does == "get" else []
        if does in WRITES:
            names += (values := [f"x{number}"])
        error = "EIO" if does != "get" and rng.random() < 0.4 else ""
        done.append(Done("one", does, "x", now, values[-1] if values else None, now + 1, error, None, (*values[:-1],)))
    return done


def test_verdict_agrees_with_trying_all_orders():
    histories = [random_history(random.Random(seed)) for seed in range(600)]

    verdicts = [wrong(done, True) is None for done in histories]

    assert verdicts == [has_order(done) for done in histories]
    assert 100 < sum(verdicts) < 500
