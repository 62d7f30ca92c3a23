"""The rule for giving a volume's names to local files, which every way of copying out follows.

A volume tells any two byte strings apart. A local directory may ignore case, Unicode form or trailing dots, or have
8.3 aliases. A name is used only if the directory stores it as a name of its own.

No table of equivalent names decides that. A name *collides* if it leads to an entry, but the directory does not list
it. So it does not matter who created the entry, or when.
"""

import errno
import os
import re
import unicodedata
from collections import defaultdict
from collections.abc import Callable

from .. import host
from .syscalls import is_ordinary_directory

NO_SUCH_NAME = frozenset((errno.ENOENT, errno.ENAMETOOLONG, errno.EINVAL, errno.EILSEQ))
"""How file systems reject a name that they cannot store."""

_NOT_ON_WINDOWS = re.compile(
    r'[\x00-\x1f\\:*?"<>|]|[. ]\Z|\A(?:CON|PRN|AUX|NUL|CONIN\$|CONOUT\$|(?:COM|LPT)[1-9¹²³]) *(?:\.|\Z)', re.IGNORECASE
)
_SHORT_ALIAS = re.compile(r"[^.]{1,6}~[0-9]+(?:\.[^.]{1,3})?")
_WINDOWS_NAME_BYTES_MAX = 2 * 255
_DROPPED_ENDINGS = (".", " ")
_NOT_NAMES = ("", ".", "..")


class NameCollision(OSError):
    """EEXIST for a name that leads to another entry. It is no `FileExistsError`, on which a copy replaces the entry."""


def require_storable(name: str, path: str) -> None:
    """Refuse a name that Windows would read as a path, a stream or a device. Call this before any use of its path."""
    if not host.IS_WINDOWS or name in _NOT_NAMES:
        return
    try:
        size = len(name.encode("utf-16-le"))
    except UnicodeEncodeError:
        raise OSError(errno.EILSEQ, "Windows cannot store a name that is not UTF-8", path) from None
    if size > _WINDOWS_NAME_BYTES_MAX:
        raise OSError(errno.ENAMETOOLONG, host.strerror(errno.ENAMETOOLONG), path)
    if _NOT_ON_WINDOWS.search(name):
        raise OSError(errno.EINVAL, "Windows cannot store this name", path)


def may_be_misread(name: str) -> bool:
    """Return whether even a case-sensitive directory of macOS or Windows may take a name for another one.

    APFS ignores Unicode form, so only NFC is safe. Windows has reserved names and 8.3 aliases.
    """
    if host.IS_WINDOWS and (_NOT_ON_WINDOWS.search(name) or _SHORT_ALIAS.fullmatch(name)):
        return True
    return not host.IS_LINUX and not unicodedata.is_normalized("NFC", name)


class LocalNames:
    """Applies the rule during one copy, which must report each entry that it creates or removes.

    A directory is listed only if a name in it is taken, and again only if the listing has no name like that one. No
    method yields, so the concurrent files of a copy cannot pass the same check.

    With `via`, the file system is queried through that path to the parent directory, such as that of a descriptor.
    """

    def __init__(self) -> None:
        self._listings: dict[str, defaultdict[str, set[str]]] = {}
        """The names in each directory, grouped by `_folded`."""

    def create[T](self, path: str, make: Callable[[], T], via: str = "") -> T:
        """Call `make`, which creates `path` exclusively. `FileExistsError` then means that this very name exists."""
        if host.IS_WINDOWS:
            require_storable(os.path.basename(path), path)
        elif path.endswith(_DROPPED_ENDINGS):
            _refuse_shortened(path, via)
        try:
            if host.IS_WINDOWS and os.path.lexists(path):  # `make` could follow a dangling symlink, or report EACCES
                raise FileExistsError(errno.EEXIST, host.strerror(errno.EEXIST), path)
            made = make()
        except FileExistsError:
            self.refuse_collision(path, via)
            raise
        if self._listings:
            directory, name = _split(path)
            self._listed_like(directory, name).add(name)
        return made

    def record_removal(self, path: str) -> None:
        directory, name = _split(path)
        self._listed_like(directory, name).discard(name)

    def refuse_collision(self, path: str, via: str = "") -> None:
        """Raise `NameCollision` if `path` leads to an entry with another name."""
        directory, name = _split(path)
        via = via or directory
        if name in _NOT_NAMES or not (_exists(via, name) and _may_be_alias(via, name)):
            return
        if not self._listed_like(directory, name):  # another process may have created it since the listing
            listing = defaultdict[str, set[str]](set)
            for each in os.listdir(via):
                listing[_folded(each)].add(each)
            self._listings[directory] = listing
        if name not in self._listed_like(directory, name):
            raise NameCollision(errno.EEXIST, "Collides with a name that is spelled differently", path) from None

    def _listed_like(self, directory: str, name: str) -> set[str]:
        return self._listings[directory][_folded(name)] if directory in self._listings else set()


def _folded(name: str) -> str:
    return unicodedata.normalize("NFD", name).casefold().rstrip(". ")


def _split(path: str) -> tuple[str, str]:
    """Return the directory and the name. `out/./a`, of `cp -r FROM/. out`, is in the same directory as `out/a`."""
    directory, name = os.path.split(path)
    return directory.replace(f"{os.sep}.{os.sep}", os.sep).removesuffix(f"{os.sep}.") or directory or ".", name


def _exists(directory: str, name: str) -> bool:
    try:
        os.lstat(os.path.join(directory, name))
    except OSError as error:
        if error.errno not in NO_SUCH_NAME:
            raise
        return False
    return True


def _may_be_alias(directory: str, name: str) -> bool:
    """Return False if a name that exists is known to be the entry's own, which spares the listing."""
    path = os.path.join(directory, name)
    if not host.IS_LINUX:
        return host.listed_name(path) != name
    letter = min((each for each in name if each != each.swapcase()), default="")  # some fold only ASCII
    spellings = {name.replace(letter, letter.swapcase()), name.rstrip(". ")}
    spellings.update(unicodedata.normalize(form, name) for form in ("NFC", "NFD"))
    spellings -= {name, ""}
    if not spellings:
        return ("~" in name or not name.isascii()) and not is_ordinary_directory(directory)
    try:
        twins = [os.path.join(directory, each) for each in spellings if _exists(directory, each)]
        if twins and is_ordinary_directory(directory):  # XFS can ignore ASCII case, but its inode numbers show that
            return any(os.path.samestat(os.lstat(path), os.lstat(each)) for each in twins)
    except UnicodeEncodeError, FileNotFoundError:  # the locale lacks that spelling, or it was just removed
        return True
    return bool(twins)


def _refuse_shortened(path: str, via: str) -> None:
    """Raise EINVAL if the directory would drop the trailing dots or spaces of a new name, as vfat does."""
    directory, name = _split(path)
    via = via or directory
    if _exists(via, name):
        return
    free = [each for each in {name.rstrip("."), name.rstrip(". ")} - {name} if not _exists(via, each)]
    trial = os.path.join(via, name)
    os.close(os.open(trial, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600))
    try:
        if any(_exists(via, each) for each in free):
            raise OSError(errno.EINVAL, "The file system cannot store this name", path)
    finally:
        os.unlink(trial)
