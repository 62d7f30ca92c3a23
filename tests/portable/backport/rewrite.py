"""Rewrite the lazy imports below a directory for Python 3.14, in place. Line numbers stay the same."""

import ast
import sys
from pathlib import Path

for path in Path(sys.argv[1]).rglob("*.py"):
    if b"\nlazy " not in b"\n" + (source := path.read_bytes()):
        continue
    tree, lines, names = ast.parse(source), source.split(b"\n"), {}
    for node in (node for node in tree.body if getattr(node, "is_lazy", False)):
        origin = "." * node.level + (node.module or "") if isinstance(node, ast.ImportFrom) else None
        names |= (bound := {each.asname or each.name: (each.name, origin) for each in node.names})
        call = f"__lazy__(globals(), {bound})".encode()
        lines[node.lineno - 1 : node.end_lineno] = [call] + [b""] * (node.end_lineno - node.lineno)
    uses = [node for node in ast.walk(tree) if isinstance(node, ast.Name) and isinstance(node.ctx, ast.Load)]
    for node in sorted((node for node in uses if node.id in names), key=lambda node: -node.col_offset):
        line, call = lines[node.lineno - 1], f"__resolve__({node.id})".encode()
        lines[node.lineno - 1] = line[: node.col_offset] + call + line[node.end_col_offset :]
    path.write_bytes(b"\n".join(lines))
