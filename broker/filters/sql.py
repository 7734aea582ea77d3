"""SQL92 filters on message properties, compiled once per expression.

The logic is three-valued. A comparison is *unknown* if a property is missing or cannot be parsed as
the number it is compared with. `NOT` of unknown is unknown. A message passes only if the whole
condition is true. Properties are strings; they are parsed as numbers when compared with a number or
with an ordering operator.

Source: RocketMQ `SelectorParser.jj`, `ComparisonExpression`. Where RocketMQ departs from SQL, this
module follows SQL:

* `NOT` has lower precedence than comparisons.
* `a = b` is unknown, not true, if both properties are missing.
* A non-numeric property makes one comparison unknown instead of aborting the evaluation.

Cost: parsing takes about 20 microseconds per token, hence the length limit. Evaluation takes a few
calls.
"""

from __future__ import annotations

import functools
import re
from collections.abc import Callable, Mapping
from operator import eq, ge, gt, le, lt, ne
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from broker.filters.tags import SubscriptionParseError
from dledger.message import decode_properties
from store.reserved_descriptors import RESERVED_DESCRIPTORS

if TYPE_CHECKING:
    import lark

EXPRESSION_LENGTH_MAX: Final = 4096
DEPTH_MAX: Final = 32
NUMBER_LENGTH_MAX: Final = 40

Properties = Mapping[str, str]
Value = str | int | float | bool | None
_Evaluate = Callable[[Properties], Value]

_GRAMMAR: Final = r"""
start: or_
or_: and_ (_OR and_)*
and_: not_ (_AND not_)*
?not_: _NOT not_ -> negation
     | predicate
?predicate: operand -> condition
     | operand COMPARISON operand -> comparison
     | operand between operand _AND operand -> between_
     | operand is_in "(" STRING ("," STRING)* ")" -> in_
     | operand _text_test STRING -> text_test
     | operand _NOT _text_test STRING -> not_text_test
     | operand _IS _NULL -> is_null
     | operand _IS _NOT _NULL -> is_not_null
?operand: STRING -> text
     | FLOAT -> float_
     | DECIMAL -> integer
     | TRUE -> true
     | FALSE -> false
     | _NULL -> null
     | ID -> property
     | "(" or_ ")" -> group
     | "+" operand -> plus
     | "-" operand -> minus
between: _BETWEEN -> plain | _NOT _BETWEEN -> inverted
_text_test: CONTAINS | STARTSWITH | ENDSWITH
is_in: _IN -> plain | _NOT _IN -> inverted

_OR: "OR"i
_AND: "AND"i
_NOT: "NOT"i
_IS: "IS"i
_NULL: "NULL"i
_IN: "IN"i
_BETWEEN: "BETWEEN"i
TRUE: "TRUE"i
FALSE: "FALSE"i
CONTAINS: "CONTAINS"i
STARTSWITH: "STARTSWITH"i
ENDSWITH: "ENDSWITH"i
COMPARISON: "=" | "<>" | ">=" | "<=" | ">" | "<"
STRING: /'(?:''|[^'])*'/
FLOAT.2: /[0-9]+\.[0-9]*(?:E[+-]?[0-9]+)?|\.[0-9]+(?:E[+-]?[0-9]+)?|[0-9]+E[+-]?[0-9]+/i
DECIMAL: /(?:0|[1-9][0-9]*)L?/i
ID: /[a-z_$][a-z0-9_$]*/i
LINE_COMMENT.3: /--[^\r\n]*/
BLOCK_COMMENT.3: /\/\*(?:[^*]|\*(?!\/))*\*\//
%ignore /[ \t\r\n\f]+/
%ignore LINE_COMMENT
%ignore BLOCK_COMMENT
"""

_NUMBER = re.compile(r"[+-]?(?:[0-9]+\.?[0-9]*|\.[0-9]+)(?:[eE][+-]?[0-9]+)?")
_INTEGER = re.compile(r"[+-]?[0-9]+")
_COMPARISONS: Final[dict[str, Callable[[Any, Any], bool]]] = {
    "=": eq,
    "<>": ne,
    ">": gt,
    ">=": ge,
    "<": lt,
    "<=": le,
}
_TEXT_TESTS: Final[dict[str, Callable[[str, str], bool]]] = {
    "CONTAINS": lambda text, part: part in text,
    "STARTSWITH": str.startswith,
    "ENDSWITH": str.endswith,
}


class _Node(NamedTuple):
    """A compiled subexpression.

    Attributes:
        evaluate: Computes its value from a message's properties. None means unknown.
        kind: Its type for operand checks: `property`, `number`, `text`, `truth` (a boolean
            literal), `null` or `condition`.
        depth: The depth of nested calls during evaluation.
        value: That of a literal, or the name of a property without a sign.
    """

    evaluate: _Evaluate
    kind: str
    depth: int = 1
    value: Value = None


class SqlFilter:
    """A compiled condition."""

    __slots__ = ("_evaluate", "expression")

    def __init__(self, expression: str, evaluate: _Evaluate) -> None:
        self.expression = expression
        self._evaluate = evaluate

    def matches(self, properties: Properties) -> bool:
        """Return whether the condition is true, rather than false or unknown."""
        return self._evaluate(properties) is True

    def matches_raw(self, raw: bytes) -> bool:
        """Return whether the condition is true for properties in stored form."""
        return self._evaluate(decode_properties(raw)) is True

    def __repr__(self) -> str:
        return f"<SqlFilter {self.expression!r}>"


class _SemanticError(Exception):
    """The expression is syntactically valid but semantically invalid."""


def _number(value: Value) -> int | float | None:
    """Return a value as a number, or None if it is not numeric."""
    if isinstance(value, str):
        return _parsed(value) if len(value) <= NUMBER_LENGTH_MAX else None
    return None if isinstance(value, bool) else value


@functools.lru_cache(maxsize=256)  # many terms of a filter may test the same property
def _parsed(text: str) -> int | float | None:
    if not _NUMBER.fullmatch(text):
        return None
    return int(text) if _INTEGER.fullmatch(text) else float(text)


def _equal(left: Value, right: Value) -> bool | None:
    if left is None or right is None:
        return None
    if isinstance(left, str) and isinstance(right, str):
        return left == right
    if isinstance(left, bool) or isinstance(right, bool):
        a, b = _truth(left), _truth(right)
        return a is not None and a == b
    first, second = _number(left), _number(right)
    return None if first is None or second is None else first == second


def _truth(value: Value) -> bool | None:
    if isinstance(value, str):
        return value.lower() == "true"
    return value if isinstance(value, bool) else None


def _inverse(value: Value) -> bool | None:
    return None if value is None else value is not True


class _Compiler:
    """Parser callbacks that build nodes on each reduction, which avoids recursion."""

    def start(self, items: list[_Node]) -> _Node:
        return items[0]

    def or_(self, items: list[_Node]) -> _Node:
        if len(items) == 1:
            return items[0]
        parts = [_condition(item).evaluate for item in items]

        def evaluate(properties: Properties) -> bool | None:
            result: bool | None = False
            for part in parts:
                value = part(properties)
                if value is True:
                    return True
                if value is None:
                    result = None
            return result

        return _deeper(evaluate, *items)

    def and_(self, items: list[_Node]) -> _Node:
        if len(items) == 1:
            return items[0]
        parts = [_condition(item).evaluate for item in items]

        def evaluate(properties: Properties) -> bool | None:
            result: bool | None = True
            for part in parts:
                value = part(properties)
                if value is False:
                    return False
                if value is None:
                    result = None
            return result

        return _deeper(evaluate, *items)

    def negation(self, items: list[_Node]) -> _Node:
        inner = _condition(items[0]).evaluate
        return _deeper(lambda properties: _inverse(inner(properties)), items[0])

    def condition(self, items: list[_Node]) -> _Node:
        return items[0]

    def group(self, items: list[_Node]) -> _Node:
        return items[0]

    def comparison(self, items: list[_Node | lark.Token]) -> _Node:
        left, sign, right = items
        if not isinstance(left, _Node) or not isinstance(right, _Node):
            raise _SemanticError("malformed comparison")
        return _compared(left, str(sign), right)

    def plain(self, _items: list[object]) -> bool:
        return False

    def inverted(self, _items: list[object]) -> bool:
        return True

    def between_(self, items: list[_Node]) -> _Node:
        value, is_inverted, low, high = items
        if low.kind == high.kind == "number":
            first, last = _number(low.value), _number(high.value)
            if first is not None and last is not None and first > last:
                raise _SemanticError(
                    f"BETWEEN {first} AND {last}: the lower bound must not exceed the upper bound"
                )
        if is_inverted:
            return self.or_([_compared(value, "<", low), _compared(value, ">", high)])
        return self.and_([_compared(value, ">=", low), _compared(value, "<=", high)])

    def in_(self, items: list[_Node]) -> _Node:
        left, is_inverted, *words = items
        evaluate = _property_of(left, "IN")
        wanted = frozenset(_unquoted(str(word)) for word in words)
        flip = bool(is_inverted)

        def contained(properties: Properties) -> bool | None:
            value = evaluate(properties)
            return None if value is None else (value in wanted) != flip

        return _deeper(contained, left)

    def text_test(self, items: list[_Node]) -> _Node:
        left, name, word = items
        evaluate = _property_of(left, str(name))
        test, part = _TEXT_TESTS[str(name).upper()], _unquoted(str(word))

        def tested(properties: Properties) -> bool | None:
            value = evaluate(properties)
            return test(value, part) if isinstance(value, str) else None

        return _deeper(tested, left)

    def not_text_test(self, items: list[_Node]) -> _Node:
        return self.negation([self.text_test(items)])

    def is_null(self, items: list[_Node]) -> _Node:
        evaluate = items[0].evaluate
        return _deeper(lambda properties: evaluate(properties) is None, items[0])

    def is_not_null(self, items: list[_Node]) -> _Node:
        evaluate = items[0].evaluate
        return _deeper(lambda properties: evaluate(properties) is not None, items[0])

    def plus(self, items: list[_Node]) -> _Node:
        return _number_of(items[0])

    def minus(self, items: list[_Node]) -> _Node:
        inner = _number_of(items[0])
        if inner.kind == "number":
            value = _number(inner.value)
            return _literal("number", None if value is None else -value)

        def negative(properties: Properties) -> Value:
            value = _number(inner.evaluate(properties))
            return None if value is None else -value

        return _Node(negative, "property", inner.depth + 1)

    def text(self, items: list[lark.Token]) -> _Node:
        return _literal("text", _unquoted(str(items[0])))

    def float_(self, items: list[lark.Token]) -> _Node:
        return _literal("number", float(_short(items[0])))

    def integer(self, items: list[lark.Token]) -> _Node:
        return _literal("number", int(_short(items[0]).rstrip("lL")))

    def true(self, _items: list[lark.Token]) -> _Node:
        return _literal("truth", True)

    def false(self, _items: list[lark.Token]) -> _Node:
        return _literal("truth", False)

    def null(self, _items: list[lark.Token]) -> _Node:
        return _literal("null", None)

    def property(self, items: list[lark.Token]) -> _Node:
        name = str(items[0])
        return _Node(lambda properties: properties.get(name), "property", 1, name)


def _literal(kind: str, value: Value) -> _Node:
    return _Node(lambda _properties: value, kind, 1, value)


def _deeper(evaluate: _Evaluate, *inner: _Node) -> _Node:
    depth = 1 + max(node.depth for node in inner)
    if depth > DEPTH_MAX:
        raise _SemanticError(f"the expression is nested more than {DEPTH_MAX} levels deep")
    return _Node(evaluate, "condition", depth)


def _condition(node: _Node) -> _Node:
    """Convert a node to a condition. The only valid literals are TRUE, FALSE and NULL."""
    if node.kind in ("condition", "truth", "null"):
        return node
    if node.kind != "property":
        raise _SemanticError(f"{node.value!r} is not a condition")
    evaluate = node.evaluate
    return _Node(lambda properties: _truth(evaluate(properties)), "condition", node.depth + 1)


def _compared(left: _Node, sign: str, right: _Node) -> _Node:
    first, second = left.evaluate, right.evaluate
    if (simple := _with_literal(left, sign, right)) is not None:
        return _deeper(simple, left, right)
    if sign in ("=", "<>"):
        for node in (left, right):
            if node.kind == "null":
                raise _SemanticError("NULL cannot be compared; use IS NULL")
        if sign == "=":
            return _deeper(lambda p: _equal(first(p), second(p)), left, right)
        return _deeper(lambda p: _inverse(_equal(first(p), second(p))), left, right)
    for node in (left, right):
        if node.kind not in ("property", "number"):
            raise _SemanticError(f"only numbers and properties can be compared by {sign}")
    order = _COMPARISONS[sign]

    def evaluate(properties: Properties) -> bool | None:
        a, b = _number(first(properties)), _number(second(properties))
        return None if a is None or b is None else order(a, b)

    return _deeper(evaluate, left, right)


def _with_literal(left: _Node, sign: str, right: _Node) -> _Evaluate | None:
    """Return a faster form of the usual comparison, that of a property with a literal."""
    name, literal, compare = left.value, right.value, _COMPARISONS[sign]
    if left.kind != "property" or not isinstance(name, str):
        return None
    if right.kind == "text" and sign in ("=", "<>"):
        return lambda p: None if (it := p.get(name)) is None else compare(it, literal)
    if right.kind == "number":
        return lambda p: None if (it := _number(p.get(name))) is None else compare(it, literal)
    return None


def _property_of(node: _Node, operator: str) -> _Evaluate:
    if node.kind != "property":
        raise _SemanticError(f"{operator} needs a property on its left")
    return node.evaluate


def _number_of(node: _Node) -> _Node:
    if node.kind not in ("property", "number"):
        raise _SemanticError("a unary + or - must be followed by a number or a property")
    if node.depth >= DEPTH_MAX:
        raise _SemanticError(f"the expression is nested more than {DEPTH_MAX} levels deep")
    return node


def _short(token: lark.Token) -> str:
    if len(token) > NUMBER_LENGTH_MAX:
        raise _SemanticError(
            f"a number of {len(token)} characters exceeds the limit of {NUMBER_LENGTH_MAX}"
        )
    return str(token)


def _unquoted(token: str) -> str:
    return token[1:-1].replace("''", "'")


@functools.cache
def _parser() -> lark.Lark:
    import lark  # lazily, for tools that only import this module

    class Transformer(_Compiler, lark.Transformer[lark.Token, _Node]):
        pass

    # With the basic lexer, keywords are reserved everywhere, as in RocketMQ.
    return lark.Lark(_GRAMMAR, parser="lalr", lexer="basic", transformer=Transformer())


@functools.lru_cache(maxsize=1024)
def compile_sql(expression: str) -> SqlFilter:
    """Compile an SQL92 filter. Results are cached by expression.

    Raises:
        SubscriptionParseError: The expression is invalid, too long or too deeply nested.
    """
    parser = RESERVED_DESCRIPTORS.use(_parser)  # importing lark needs file descriptors
    from lark.exceptions import UnexpectedInput, VisitError

    if len(expression) > EXPRESSION_LENGTH_MAX:
        raise SubscriptionParseError(
            f"SQL filter of {len(expression)} characters exceeds {EXPRESSION_LENGTH_MAX}"
        )
    try:
        # With an inline transformer, `parse` returns a node, contrary to lark's type hints.
        node: object = parser.parse(expression)
        if not isinstance(node, _Node):
            raise _SemanticError(
                "the expression is not a condition: expected a comparison such as a > 1"
            )
        return SqlFilter(expression, _condition(node).evaluate)
    except _SemanticError as error:
        raise SubscriptionParseError(f"SQL filter {expression!r}: {error}") from None
    except VisitError as error:
        raise SubscriptionParseError(f"SQL filter {expression!r}: {error.orig_exc}") from None
    except UnexpectedInput as error:
        location = f"line {error.line}, column {error.column}" if error.column > 0 else "its end"
        raise SubscriptionParseError(
            f"SQL filter {expression!r}: syntax error at {location}"
        ) from None
