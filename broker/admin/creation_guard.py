"""The check before a user's topic is created in this broker group. Serving leader only.

A topic whose broker groups are all down has no route, and so looks new to every client. Created
here, it would lack its attributes and the offsets of its consumer groups, which would skip its
first messages. Its keys would move, and a parent of lite topics would be split.

Routes can be incomplete or outdated, so the guard asks the leaders that may have the topic.
"""

from __future__ import annotations

from collections.abc import Callable, Set
from typing import Final

from broker.admin.peer_groups import PeerGroups
from broker.context import BrokerContext
from broker.replicated.feature_levels import Level
from broker.task_health import FATAL_ERRORS
from broker.topics.queue_changes import split_parent_error
from dledger.codes import DEAD_LETTER_PREFIX, RETRY_PREFIX, ResponseCode
from dledger.errors import DLedgerError, InvalidParameterError, RequestError, TopicNotFoundError

TASK: Final = "check-new-topic"

Checked = Callable[[Set[str], DLedgerError | None], None]


class TopicElsewhereError(RequestError):
    """An unavailable broker group may have the topic. Nothing took effect."""

    retryable = True
    response_code = ResponseCode.SYSTEM_BUSY


class CreationGuard:
    """Refuses to create a topic that an unavailable broker group may have."""

    def __init__(self, context: BrokerContext, peers: PeerGroups) -> None:
        self._context = context
        self._peers = peers
        self._waiting: dict[str, list[Checked]] = {}  # sends, by topic

    async def check(self, name: str, is_lite: bool = False, force: bool = False) -> Set[str]:
        """Return the consumer groups that a topic has elsewhere, if it may be created here.

        Raises:
            TopicElsewhereError: Only unavailable broker groups may have it, unless `force` is set.
                A parent of lite topics must be unique, so it needs an answer from all of them.
            InvalidParameterError: It would be a parent of lite topics in two broker groups.
        """
        if not self._is_doubtful(name, is_lite):
            return set()
        found, silent = await self._peers.locate(name, asks_all=is_lite)
        for owner, topic in found.items():
            if is_lite or topic.is_lite:
                raise split_parent_error(name, owner)
        if silent and (is_lite or self._peers.is_lite_parent(name) or not (found or force)):
            raise TopicElsewhereError(
                f"topic {name} is not created, because broker group {min(silent)} may have it and "
                "is unavailable: start it, or run `dledger broker-group forget` if it is gone "
                "for good"
            )
        return {group for topic in found.values() for group in topic.groups}

    def check_for_send(self, name: str, then: Checked) -> None:
        """Pass the result or the error of `check` to `then`. A topic's sends keep their order."""
        if name in self._waiting:
            self._waiting[name].append(then)
        elif self._is_doubtful(name):
            self._waiting[name] = [then]
            self._context.tasks.spawn(self._check_and_continue(name), TASK)
        else:
            then(set(), None)

    async def _check_and_continue(self, name: str) -> None:
        groups: Set[str] = set()
        refusal: DLedgerError | None = None
        try:
            groups = await self.check(name)
        except FATAL_ERRORS:
            raise
        except InvalidParameterError as error:
            refusal = TopicNotFoundError(str(error))  # the producer then refreshes its route
        except DLedgerError as error:
            refusal = error
        finally:
            waiting = self._waiting.pop(name)
        for then in waiting:
            then(groups, refusal)

    def _is_doubtful(self, name: str, is_lite: bool = False) -> bool:
        store, peers = self._context.store, self._peers
        if store.topic(name) or name.startswith((RETRY_PREFIX, DEAD_LETTER_PREFIX)):
            return False
        if store.level < Level.FOURTH_RELEASE or not self._context.config.nameservers:
            return False
        return is_lite or not peers.has_listed_groups or bool(peers.possible_owners(name))
