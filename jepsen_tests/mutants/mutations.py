"""Mutation operators on syntax trees. No I/O.

There are three kinds: drop a statement, alter a comparison or condition, and swap an await
statement with the next statement. Logging, messages and annotations are not mutated, because tests
need not detect such changes. Assignments in `__init__` and the only assignment of a local are not
dropped: that would merely raise AttributeError or NameError.
"""

from __future__ import annotations

import ast
from collections import Counter
from collections.abc import Callable, Iterator
from typing import Final, NamedTuple

_REPLACEMENTS: Final[dict[type[ast.cmpop], type[ast.cmpop]]] = {
    ast.Lt: ast.LtE,
    ast.LtE: ast.Lt,
    ast.Gt: ast.GtE,
    ast.GtE: ast.Gt,
    ast.Eq: ast.NotEq,
    ast.NotEq: ast.Eq,
    ast.In: ast.NotIn,
    ast.NotIn: ast.In,
    ast.Is: ast.IsNot,
    ast.IsNot: ast.Is,
}
_DROPPED: Final = (ast.Expr, ast.Assign, ast.AugAssign, ast.Raise, ast.Delete, ast.Continue)
_IGNORED_CALLS: Final = ("logger", "_logger", "audit", "invariant")
_IGNORED_METHODS: Final = ("__repr__", "__str__")
_Function = ast.FunctionDef | ast.AsyncFunctionDef


class Mutant(NamedTuple):
    """A single mutation of a source file.

    Attributes:
        path: File path relative to the repository root.
        line: First affected line.
        last_line: Last affected line.
        function: Outermost enclosing function, as `Class.method`.
        number: Index among the mutants of the file.
        text: Human-readable description, unique within the function.
    """

    path: str
    line: int
    last_line: int
    function: str
    number: int
    text: str

    @property
    def name(self) -> str:
        """An identifier that is stable when other lines of the file change."""
        return f"{self.path} {self.function} {self.text}"

    def __str__(self) -> str:
        return f"{self.path}:{self.line} {self.text}"


class _Site(NamedTuple):
    node: ast.expr | ast.stmt
    function: str
    text: str
    change: Callable[[], None]


def mutants_of(path: str, source: str) -> list[Mutant]:
    """Return all mutants of a file."""
    mutants = []
    seen: Counter[tuple[str, str]] = Counter()
    for number, (node, function, text, _) in enumerate(_sites(ast.parse(source))):
        seen[function, text] += 1
        again = seen[function, text]
        if again > 1:
            text += f" (no. {again})"
        last = node.end_lineno or node.lineno
        mutants.append(Mutant(path, node.lineno, last, function, number, text))
    return mutants


def changed_tree(source: str, mutant: Mutant) -> ast.Module:
    """Return the syntax tree of `source` with the mutation applied."""
    tree = ast.parse(source)
    for number, site in enumerate(_sites(tree)):
        if number == mutant.number:
            site.change()
            return ast.fix_missing_locations(tree)
    raise ValueError(f"{mutant.path} has no mutant number {mutant.number}")


def _sites(tree: ast.Module) -> Iterator[_Site]:
    for name, function in _functions(tree.body, ""):
        names = Counter(
            node.id
            for node in ast.walk(function)
            if isinstance(node, ast.Name) and isinstance(node.ctx, ast.Store)
        )
        names.update(node.arg for node in ast.walk(function) if isinstance(node, ast.arg))
        for node in _walk_mutable(function):
            for field in ("body", "orelse", "finalbody"):
                block = getattr(node, field, None)
                if isinstance(block, list) and not isinstance(node, ast.ClassDef):
                    yield from _statement_sites(block, name, names)
            yield from _condition_sites(node, name)


def _functions(body: list[ast.stmt], at: str) -> Iterator[tuple[str, _Function]]:
    for node in body:
        if isinstance(node, ast.ClassDef):
            yield from _functions(node.body, f"{at}{node.name}.")
        elif isinstance(node, _Function) and node.name not in _IGNORED_METHODS:
            yield f"{at}{node.name}", node


def _walk_mutable(node: ast.AST) -> Iterator[ast.AST]:
    """Yield a node and its descendants, skipping messages and annotations."""
    yield node
    for field, value in ast.iter_fields(node):
        if field in ("annotation", "returns", "decorator_list", "args") and isinstance(
            node, (_Function, ast.AnnAssign)
        ):
            continue
        for child in value if isinstance(value, list) else [value]:
            if isinstance(child, ast.AST) and not _is_ignored(child):
                yield from _walk_mutable(child)


def _statement_sites(block: list[ast.stmt], name: str, names: Counter[str]) -> Iterator[_Site]:
    for at, statement in enumerate(block):
        if not isinstance(statement, ast.stmt) or _is_ignored(statement):
            continue
        if _can_drop(statement, name, names):

            def drop(at: int = at) -> None:
                # `if False:` removes the code but preserves the scope of its names.
                never = ast.If(ast.Constant(False), [block[at]], [])
                block[at] = ast.copy_location(never, block[at])

            yield _Site(statement, name, f"leaves out `{_snippet(statement)}`", drop)
        follows = at + 1 < len(block) and not _is_ignored(block[at + 1])
        if follows and isinstance(statement, ast.Expr) and isinstance(statement.value, ast.Await):
            text = f"does `{_snippet(block[at + 1])}` before `{_snippet(statement)}`"

            def swap(at: int = at) -> None:
                block[at], block[at + 1] = block[at + 1], block[at]

            yield _Site(statement, name, text, swap)


def _can_drop(statement: ast.stmt, name: str, names: Counter[str]) -> bool:
    if isinstance(statement, ast.Return):
        return statement.value is None
    if isinstance(statement, ast.Assign):
        return not name.endswith("__init__") and not any(
            isinstance(node, ast.Name) and isinstance(node.ctx, ast.Store) and names[node.id] == 1
            for target in statement.targets
            for node in ast.walk(target)
        )
    return isinstance(statement, _DROPPED) and not _is_abstract(statement)


def _is_abstract(statement: ast.stmt) -> bool:
    return (
        isinstance(statement, ast.Raise) and ast.unparse(statement) == "raise NotImplementedError"
    )


def _condition_sites(node: ast.AST, name: str) -> Iterator[_Site]:
    if isinstance(node, ast.Compare):
        for at, operator in enumerate(node.ops):
            other = _REPLACEMENTS[type(operator)]

            def compare(at: int = at, other: type[ast.cmpop] = other) -> None:
                node.ops[at] = other()

            yield _Site(node, name, f"has {other.__name__} in `{_snippet(node)}`", compare)
    elif isinstance(node, ast.BoolOp):
        other_word = ast.Or if isinstance(node.op, ast.And) else ast.And

        def join() -> None:
            node.op = other_word()

        yield _Site(node, name, f"has {other_word.__name__} in `{_snippet(node)}`", join)
    elif isinstance(node, (ast.If, ast.While, ast.IfExp)) and isinstance(node.test, ast.UnaryOp):
        negated = node.test

        def affirm() -> None:
            node.test = negated.operand

        if isinstance(negated.op, ast.Not):
            yield _Site(negated, name, f"forgets the not in `{_snippet(negated)}`", affirm)


def _is_ignored(node: ast.AST) -> bool:
    """Return whether a node is a docstring, log call, f-string or invariant check."""
    if isinstance(node, ast.JoinedStr):
        return True
    if not isinstance(node, ast.Expr):
        return False
    value = node.value
    if isinstance(value, ast.Constant):
        return True
    return isinstance(value, ast.Call) and ast.unparse(value.func).split(".")[0] in _IGNORED_CALLS


def _snippet(node: ast.AST) -> str:
    return ast.unparse(node).partition("\n")[0][:80]
