"""Other code in the functions of this process, and marks in them that tell which lines ran.

Tracing makes this program five times slower; a mark at the beginning of each block costs little.
"""

from __future__ import annotations

import ast
import builtins
import gc
import types
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Final

_MARKS: Final = "__marks__"
_IS_FUNCTION: Final = 0x0002  # CO_NEWLOCALS: a function's, not a class's or a module's
_BLOCKS: Final = ("body", "orelse", "finalbody")


class Marks:
    """Which blocks have run, from one `take` to the next, in all threads."""

    def __init__(self, blocks: Mapping[str, Mapping[int, int]]) -> None:
        """Takes the first line of each line's block, by path."""
        self._blocks = blocks
        self.seen: set[tuple[str, int]] = set()

    def take(self) -> dict[str, list[int]]:
        """Returns the lines of these blocks by path, and begins anew."""
        seen = self.seen.copy()
        self.seen.clear()
        return {
            path: [line for line, block in self._blocks[path].items() if (path, block) in seen]
            for path in {path for path, _ in seen}
        }


@contextmanager
def marking(paths: Sequence[str]) -> Iterator[Marks]:
    """Puts marks into the functions of some files, as long as it lasts."""
    trees, blocks = {}, {}
    for path in paths:
        trees[path] = ast.parse(Path(path).read_text())
        blocks[path] = _mark(path, trees[path])
    marks = Marks(blocks)
    setattr(builtins, _MARKS, marks.seen)
    before = replace_code(trees)
    try:
        yield marks
    finally:
        for function, code in before:
            function.__code__ = code


def replace_code(
    trees: Mapping[str, ast.Module],
) -> list[tuple[types.FunctionType, types.CodeType]]:
    """Gives the functions of some files other code, wherever they are used.

    Returns:
        Each function with the code that it had.

    Raises:
        ValueError, SyntaxError: That cannot be done.
    """
    codes = {}
    for path, tree in trees.items():
        whole = ast.fix_missing_locations(tree)
        for code in _outermost(
            compile(whole, str(Path(path).resolve()), "exec", dont_inherit=True)
        ):
            codes[code.co_filename, code.co_qualname, code.co_firstlineno] = code
    before = []
    for function in gc.get_objects():
        if isinstance(function, types.FunctionType):
            old = function.__code__
            new = codes.get((old.co_filename, old.co_qualname, old.co_firstlineno))
            if new is not None:
                function.__code__ = new
                before.append((function, old))
    return before


def _outermost(code: types.CodeType) -> Iterator[types.CodeType]:
    """Yields the code of functions and methods, but not of functions in them."""
    for each in code.co_consts:
        if isinstance(each, types.CodeType):
            if each.co_flags & _IS_FUNCTION:
                yield each
            else:
                yield from _outermost(each)


def _mark(path: str, tree: ast.Module) -> dict[int, int]:
    """Puts a mark into each block of each function; returns the first line of each line's block."""
    blocks: dict[int, int] = {}
    for node in ast.walk(tree):  # outer blocks come before those in them
        for field in _BLOCKS:
            block = getattr(node, field, None)
            if isinstance(node, (ast.Module, ast.ClassDef)) or not isinstance(block, list):
                continue
            if block:
                first = block[0].lineno
                for line in range(first, (block[-1].end_lineno or first) + 1):
                    blocks[line] = first
                mark = ast.parse(f"{_MARKS}.add(({path!r}, {first}))").body[0]
                block.insert(0, mark)
    return blocks
