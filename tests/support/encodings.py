"""The ways in which editors and shells save text, as functions from text to bytes."""

from codecs import BOM_UTF16_BE, BOM_UTF16_LE, BOM_UTF32_BE, BOM_UTF32_LE
from collections.abc import Callable

SAVED: dict[str, Callable[[str], bytes]] = {
    "UTF-8": str.encode,
    "UTF-8 with a BOM": lambda text: text.encode("utf-8-sig"),
    "UTF-16, as Notepad saves it": lambda text: BOM_UTF16_LE + text.replace("\n", "\r\n").encode("utf-16-le"),
    "UTF-16, big-endian": lambda text: BOM_UTF16_BE + text.encode("utf-16-be"),
    "Windows line ends": lambda text: text.replace("\n", "\r\n").encode(),
    "old Mac line ends": lambda text: text.replace("\n", "\r").encode(),
    "mixed line ends": lambda text: text.replace("\n", "\r", 1).encode(),
}
UNSUPPORTED: dict[str, Callable[[str], bytes]] = {
    "UTF-16 without a BOM": lambda text: text.encode("utf-16-le"),
    "UTF-16 without a BOM, big-endian": lambda text: text.encode("utf-16-be"),
    "truncated UTF-16": lambda text: text.encode("utf-16")[:-1],
    "UTF-32": lambda text: BOM_UTF32_LE + text.encode("utf-32-le"),
    "UTF-32, big-endian": lambda text: BOM_UTF32_BE + text.encode("utf-32-be"),
    "UTF-32 without a BOM": lambda text: text.encode("utf-32-le"),
}
