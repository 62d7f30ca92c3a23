"""`volgraph mount -o`, as written by users, fstab, mount(8) and systemd."""

import argparse

import pytest

from volgraph.cli import mount
from volgraph.cli.mount import apply_options, parse_options


def parsed(*words: str) -> argparse.Namespace:
    parser = argparse.ArgumentParser()
    mount.register(parser.add_subparsers())
    args = parser.parse_args(["mount", *words, "spec", "directory"])
    apply_options(args)
    return args


def test_repeated_mount_options_accumulate() -> None:
    args = parsed("-o", "ro,cache=1", "-o", "allow_other,noexec", "-o", "cache=5,wait=60")
    assert (args.flags, args.allow_other, args.cache, args.wait, args.patient) == ({"ro", "noexec"}, True, 5, 60, True)


@pytest.mark.parametrize(("flag", "opposite"), [("ro", "rw"), ("noexec", "exec"), ("sync", "async")])
def test_last_of_two_opposite_mount_options_wins(flag: str, opposite: str) -> None:
    assert parsed("-o", f"{opposite},{flag},defaults").flags == {flag}
    assert parsed("-o", flag, "-o", opposite).flags == set()


def test_rw_does_not_undo_read_only() -> None:
    assert parsed("--read-only", "-o", "rw").read_only


def test_options_for_other_programs_are_ignored(capsys: pytest.CaptureFixture[str]) -> None:
    others = "defaults,noauto,nofail,_netdev,user,noatime,comment=x,x-systemd.automount,x-gvfs-show,X-mount.mkdir,"
    assert (parsed("-o", others).flags, capsys.readouterr().err) == (set(), "")


@pytest.mark.parametrize("option", ["suid", "dev", "context=system_u:object_r:tmp_t"])
def test_unsupported_option_is_accepted_with_warning(option: str, capsys: pytest.CaptureFixture[str]) -> None:
    assert parsed("-o", option).flags == set()
    assert f"option {option.partition('=')[0]} is not supported" in capsys.readouterr().err


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("ro,chache=5", "option 'chache': did you mean cache?"),
        ("allow-other", "option 'allow-other': did you mean allow_other?"),
        ("nofial", "option 'nofial': did you mean nofail?"),
        ("RO", "option 'RO'"),
        ("read_only", "option 'read_only': choose from ro, noexec, .*, cache, wait, http"),
    ],
)
def test_unknown_mount_option_is_refused_with_suggestion(text: str, message: str) -> None:
    with pytest.raises(argparse.ArgumentTypeError, match=message):
        parse_options(text)
