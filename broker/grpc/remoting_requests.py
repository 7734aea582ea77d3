"""What a 5.x client asks for, as the requests that the broker's handlers take from every client.

A handler, or the leader to which a follower has forwarded the request, answers it through the
connection it came from. For these clients that is a `GrpcClient`, which hands the answer to whoever
made the request of the call.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from copy import copy
from typing import Any, NamedTuple, TypeVar

import msgspec

from dledger.codes import EXT_OUTCOME, LANGUAGE, OUTCOME_REFUSED, RequestCode
from dledger.errors import BrokerResponseError
from dledger.remoting.commands import Command, Ext
from dledger.remoting.connection import Body, Buffer
from dledger.remoting.headers import to_ext

T = TypeVar("T", bound=msgspec.Struct)


class Answer(NamedTuple):
    """What a request was answered.

    Attributes:
        code: A `ResponseCode`.
        ext: The fields by their names on the wire; numbers may be numbers or texts.
        remark: Text for people, where the code is not success.
        body: One buffer, or several that follow one another.
    """

    code: int
    ext: Mapping[str, Any]
    remark: str
    body: Body

    @property
    def error(self) -> BrokerResponseError:
        """The error that a code other than success stands for."""
        definite = self.ext.get(EXT_OUTCOME) == OUTCOME_REFUSED
        return BrokerResponseError(self.code, self.remark, definite=definite)

    @property
    def pieces(self) -> Sequence[Buffer]:
        """The buffers of the body."""
        body = self.body
        return (body,) if isinstance(body, (bytes, bytearray, memoryview)) else body


Done = Callable[[Answer], None]


class Request(Command):
    """A request whose fields have never been text; a replica that forwards it makes text of them.

    Attributes:
        fields: The typed header.
        done: Gets the answer, once.
    """

    fields: Any = None
    done: Any = None

    @property
    def ext(self) -> dict[str, str]:
        """The fields as texts."""
        ext = self.ext_cache
        if ext is None:
            ext = self.ext_cache = to_ext(self.fields)
        return ext

    def header(self, type_: type[T]) -> T:
        """Returns the typed header, for its handler to change as it likes."""
        fields = self.fields
        return copy(fields) if isinstance(fields, type_) else super().header(type_)

    def answer(self, code: int, ext: Ext, remark: str | None, body: Body) -> None:
        """Hands the answer on."""
        fields = to_ext(ext) if isinstance(ext, msgspec.Struct) else ext or {}
        self.done(Answer(int(code), fields, remark or "", body))


def new_request(code: RequestCode, fields: msgspec.Struct, body: bytes, done: Done) -> Request:
    """Returns a request as our own client would make it: that gets the exact answers.

    Args:
        code: What is asked for.
        fields: The header that its handler reads.
        body: The body.
        done: Gets the answer, once, and perhaps at once.
    """
    return Request(code=int(code), opaque=0, language=LANGUAGE, body=body, fields=fields, done=done)
