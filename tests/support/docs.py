"""Read the examples and the expected output in a docs page."""

import re


def shown(page, told):
    """Is all that the page shows in what was told, in this order? `...` stands for any lines."""
    parts = [re.escape(part.strip("\n")) for part in re.split(r"^\.\.\.$", page, flags=re.MULTILINE)]
    return re.search(".*".join(parts), told, re.DOTALL)


def of_any_number(text):
    """The page need not change with each new contract."""
    return re.sub(r"\d+ contracts", "contracts", text)
