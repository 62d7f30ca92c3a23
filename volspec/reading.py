"""`parse` and `load`: reading a `Spec` from text or from a file."""

import errno
import os
import re
from contextlib import suppress
from typing import Literal
lazy from difflib import get_close_matches

from .assembly import Assembly
from .decoding import NOT_TEXT, SAVE_AS, EncodingError, decode_text, with_line_feeds
from .errors import Problems, SpecError
from .fill import CommandRunner, Filler, Params
from .lexer import tokens
from .parser import Parser
from .problem import Problem
from .redaction import without_credentials
from .source import FILE_SIZE_MAX, FIRST, VOLFILE_LINE_END, YAML_LINE_END, Source
from .spec import YAML_SUFFIXES, Spec
lazy from .yaml_form import YamlReader

type Dialect = Literal["modern", "1.3"]
"""The grammar of a volfile: that of current GlusterFS, or of GlusterFS 1.3."""
type Format = Literal["vol", "yaml"]
"""The format of a spec: a volfile or YAML."""

SCHEME = "gluster://"
"""The URL prefix of a spec that is fetched from a server."""


EXAMPLE = "`volume disk type storage/posix option directory /mnt/disk end-volume`"
_TEXT_OF_SPEC = re.compile(r"\n|\stype[\s:].*\soptions?[\s:]|\Avolumes:")


def parse(
    text: str | bytes,
    filename: str = "<string>",
    dialect: Dialect = "modern",
    params: Params | None = None,
    format: Format = "vol",
    command_runner: CommandRunner | None = None,
) -> Spec:
    """Parse `text` into a `Spec`.

    `params` supplies the values for `${name}`. `dialect="1.3"` allows the statements of a volume to be repeated and to
    come in any order. A command in backticks is an error unless `command_runner` is given, which receives the command's
    text and returns the output to substitute. Raises `SpecError` with all problems and their positions.
    """
    if dialect not in ("modern", "1.3") or format not in ("vol", "yaml"):
        raise ValueError(f"dialect is 'modern' or '1.3' and format 'vol' or 'yaml', not {dialect!r} and {format!r}")
    text = spec_text(text, filename)
    source = Source(filename, text, YAML_LINE_END if format == "yaml" else VOLFILE_LINE_END)
    problems = Problems(source)
    filler = Filler(problems, params, command_runner)
    loose = dialect == "1.3"
    assembly = Assembly(problems, last_option_wins=loose)
    if format == "yaml":
        YamlReader(text, filler, assembly, problems).file()
    else:
        Parser(tokens(text, filler, problems), filler, assembly, problems, any_order=loose).file()
    spec = assembly.finish()
    spec.unused_params = frozenset(filler.unused)
    spec.params_at = filler.used_at
    spec._skipped_commands = frozenset(filler.skipped_at)
    return spec


def spec_text(data: str | bytes, filename: str) -> str:
    """Return a spec's text with line feeds and no byte order mark. Raise `SpecError` if it is too large or no text.

    Bytes that are not UTF-8 are preserved by `surrogateescape`, because paths may have them.
    """
    if len(data) > FILE_SIZE_MAX:
        raise SpecError([Problem(f"a spec of more than {FILE_SIZE_MAX} bytes", filename, FIRST)])
    if isinstance(data, str):
        return with_line_feeds(data.removeprefix("\ufeff"))
    with suppress(EncodingError):  # not chained, because the error of a codec holds the whole text
        return decode_text(data, "surrogateescape")
    raise SpecError([Problem(f"cannot decode the spec: {NOT_TEXT}", filename, FIRST, hint=SAVE_AS)])


def parse_yaml(text: str | bytes, filename: str = "<string>", params: Params | None = None) -> Spec:
    """Parse YAML text into a `Spec`. Raises `SpecError`."""
    return parse(text, filename, params=params, format="yaml")


def partition_spec(text: str, divider: str = ":/") -> tuple[str, str, str]:
    """Split `SPEC:/path` like `str.partition`, but not at the colon of `gluster://`, or of a drive on Windows."""
    prefix = SCHEME if text.startswith(SCHEME) else os.path.splitdrive(text)[0]
    spec, divider, path = text[len(prefix) :].partition(divider)
    return prefix + spec, divider, path


OF_MOUNT = re.compile(r"([A-Za-z0-9][A-Za-z0-9.-]*|\[[0-9A-Fa-f:.]+\]):/?([A-Za-z0-9_-]+)(/.*)?", re.DOTALL)
"""`HOST:/VOLUME`, the syntax of `mount -t glusterfs`."""


def not_found(text: str, filename: str = "") -> str:
    """Return the message for a missing spec, suggesting a similarly named file or a cluster volume if possible.

    `text` is what the user typed. `filename` is the same without the path inside the volume.
    """
    meant = _without_path(text) or _beside(filename or text) or in_cluster(text)
    return "No such spec" + (f" (is {meant} meant?)" if meant else "")


def _without_path(text: str) -> str:
    """Return the spec file, if it exists, in `mirror.vol:/photos` or `volgraph://mirror.vol:/photos`; else ""."""
    spec = partition_spec(text.removeprefix("volgraph://"))[0]
    return spec if spec != text and os.path.isfile(spec) else ""


def in_cluster(text: str) -> str:
    """Convert `HOST:/VOLUME` syntax to a URL. Return "" for any other text.

    `nas:/photos` becomes `gluster://nas/photos`, and `nas:/photos/2020` becomes `gluster://nas/photos:/2020`.
    """
    found = OF_MOUNT.fullmatch(text)
    if found is None or os.path.splitdrive(text)[0] or found[1].lower().endswith((".vol", *YAML_SUFFIXES)):
        return ""
    return f"{SCHEME}{found[1]}/{found[2]}" + (f":{found[3]}" if found[3] else "")


def _beside(filename: str) -> str:
    """Return the most similarly named spec file in the directory of a missing one, or ""."""
    directory, name = os.path.split(filename)
    try:
        specs = [each for each in os.listdir(directory or ".") if each.endswith((".vol", *YAML_SUFFIXES))]
    except OSError:  # the suggestion is optional
        return ""
    beside = {os.path.splitext(each)[0]: each for each in sorted(specs)}
    similar = get_close_matches(os.path.splitext(name)[0], beside, 1, cutoff=0.7)
    return os.path.join(directory, beside[similar[0]]) if similar else ""


def load(
    path: str | bytes | os.PathLike[str],
    params: Params | None = None,
    dialect: Dialect = "modern",
    command_runner: CommandRunner | None = None,
) -> Spec:
    """Load a spec file: YAML if its name ends in .yaml or .yml, else a volfile. Raises `SpecError` or `OSError`."""
    filename = os.path.expanduser(os.fsdecode(path))
    if filename.startswith(SCHEME):
        hint = "volgraph.open takes it as it is; for a file of it: volgraph show URL --format vol >FILE"
        url = without_credentials(filename)
        raise SpecError([Problem("load reads a file, and this spec is handed out by a server", url, hint=hint)])
    if _TEXT_OF_SPEC.search(filename) and not os.path.lexists(filename):  # an error with this name could show a secret
        raise OSError(errno.ENOENT, "No such spec file: pass the text of a spec to volgraph.parse")
    try:
        with open(filename, "rb") as file:
            text = file.read(FILE_SIZE_MAX + 1)
    except OSError as error:
        if os.path.isdir(filename):  # Windows reports EACCES
            message = f"Is a directory, and a spec is wanted: a text file, such as {EXAMPLE}"
            raise OSError(errno.EISDIR, message, filename) from None
        is_invalid_name = error.errno == errno.EINVAL and not os.path.lexists(filename)  # `a.vol:/path` on Windows
        if error.errno == errno.ENOENT or is_invalid_name:
            raise OSError(errno.ENOENT, not_found(filename), filename) from None
        raise
    format: Format = "yaml" if filename.lower().endswith(YAML_SUFFIXES) else "vol"
    # Resolve symlinks, so that relative paths in the spec mean the same under each of its names.
    directory = os.path.dirname(os.path.realpath(filename))
    try:
        spec = parse(text, filename, dialect, params, format, command_runner)
    except SpecError as error:
        if error.partial is not None:
            error.partial.folder = directory
        raise
    spec.folder = directory
    return spec
