"""In-process code replacement and block-level coverage probes.

Tracing slows the program down fivefold; a probe at the start of each block is cheap.
"""

from __future__ import annotations

import ast
import gc
import types
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Final

_PROBES: Final = "__marks__"
_IS_FUNCTION: Final = 0x0002  # CO_NEWLOCALS: set for functions, not for classes or modules
_BLOCKS: Final = ("body", "orelse", "finalbody")


class Probes:
    """The blocks that any thread has executed since the last `take`."""

    def __init__(self, blocks: Mapping[str, Mapping[int, int]]) -> None:
        """Initialize from a mapping of path to line to the first line of its block."""
        self._blocks = blocks
        self.seen: set[tuple[str, int]] = set()

    def take(self) -> dict[str, list[int]]:
        """Return the executed lines by path and reset the record."""
        seen = self.seen.copy()
        self.seen.clear()
        return {
            path: [line for line, block in self._blocks[path].items() if (path, block) in seen]
            for path in {path for path, _ in seen}
        }


@contextmanager
def instrumented(paths: Sequence[str]) -> Iterator[Probes]:
    """Instrument the functions of the given files for the duration of the context."""
    trees, blocks = {}, {}
    for path in paths:
        trees[path] = ast.parse(Path(path).read_text())
        blocks[path] = _insert_probes(path, trees[path])
    marks = Probes(blocks)
    before = replace_code(trees)
    for function, _ in before:  # not in `builtins`: the servers of `LocalCluster` have their own
        function.__globals__[_PROBES] = marks.seen
    try:
        yield marks
    finally:
        for function, code in before:
            function.__code__ = code


def replace_code(
    trees: Mapping[str, ast.Module],
) -> list[tuple[types.FunctionType, types.CodeType]]:
    """Replace the code objects of all live functions defined in the given files.

    Returns:
        Each changed function with its previous code object.

    Raises:
        ValueError, SyntaxError: A tree does not compile or its code does not fit.
    """
    codes = {}
    for path, tree in trees.items():
        whole = ast.fix_missing_locations(tree)
        for code in _outermost(
            compile(whole, str(Path(path).resolve()), "exec", dont_inherit=True)
        ):
            codes[code.co_filename, code.co_qualname, code.co_firstlineno] = code
    before = []
    gc.unfreeze()  # `get_objects` omits frozen objects
    for function in gc.get_objects():
        if type(function) is types.FunctionType:  # `isinstance` would evaluate lazy objects
            old = function.__code__
            new = codes.get((old.co_filename, old.co_qualname, old.co_firstlineno))
            if new is not None:
                function.__code__ = new
                before.append((function, old))
    return before


def _outermost(code: types.CodeType) -> Iterator[types.CodeType]:
    """Yield the code objects of functions and methods, excluding nested functions."""
    for each in code.co_consts:
        if isinstance(each, types.CodeType):
            if each.co_flags & _IS_FUNCTION:
                yield each
            else:
                yield from _outermost(each)


def _insert_probes(path: str, tree: ast.Module) -> dict[int, int]:
    """Insert a probe into each block and map each line to its block's first line."""
    blocks: dict[int, int] = {}
    for node in ast.walk(tree):  # breadth first, so inner blocks override outer blocks
        for field in _BLOCKS:
            block = getattr(node, field, None)
            if isinstance(node, (ast.Module, ast.ClassDef)) or not isinstance(block, list):
                continue
            if block:
                first = block[0].lineno
                for line in range(first, (block[-1].end_lineno or first) + 1):
                    blocks[line] = first
                mark = ast.parse(f"{_PROBES}.add(({path!r}, {first}))").body[0]
                block.insert(0, mark)
    return blocks
