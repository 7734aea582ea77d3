"""Retry policy: the next step after a failed attempt. No I/O.

An attempt succeeds, fails *definitely* (it had and will have no effect) or has an *unknown
outcome*. The outcome is unknown if the connection broke after the request was written, no response
arrived, or the broker reported it as unknown. After one such attempt, the whole operation can no
longer be reported as definitely failed.

Source:
    The retryable codes are those of RocketMQ's producer, but the limits differ. While a broker
    group has no leader, frequent retries shorten the failover, so only the deadline limits them.
    Retries after a refusal by a running leader are limited by count.
"""

from __future__ import annotations

import copy
from dataclasses import dataclass
from enum import Enum

from dledger.codes import ResponseCode
from dledger.errors import (
    BrokerResponseError,
    ConnectFailedError,
    ConnectionLostError,
    DLedgerError,
    FlowControlError,
    NotAdmittedError,
    NotLeaderError,
    RequestTimeoutError,
)

NO_BUYER_ID = 204
NOT_IN_CURRENT_UNIT = 205
GO_AWAY = 1500

# Number of attempts made without a pause during a leader change. Later attempts back off.
IMMEDIATE_RETRIES_MAX = 3

# Refusals by a serving broker that another queue or broker might not repeat.
RETRY_ELSEWHERE_CODES = frozenset(
    {
        ResponseCode.TOPIC_NOT_EXIST,
        ResponseCode.NO_PERMISSION,
        ResponseCode.SYSTEM_ERROR,
        NO_BUYER_ID,
        NOT_IN_CURRENT_UNIT,
        GO_AWAY,
    }
)
BUSY = frozenset({ResponseCode.SYSTEM_BUSY, ResponseCode.FLOW_CONTROL})


class Step(Enum):
    """The next step after a failed attempt."""

    FIND_LEADER = "find the leader, then retry"
    WAIT = "retry the same target after a pause"
    ELSEWHERE = "retry another target, if one is left"
    GIVE_UP = "raise the error to the caller"


@dataclass(frozen=True, slots=True)
class RetryDecision:
    """Classification of a failed attempt.

    Attributes:
        step: The next step.
        definite: Whether the attempt certainly had and will have no effect.
    """

    step: Step
    definite: bool


def classify_error(error: DLedgerError) -> RetryDecision:
    """Classify the error of a failed attempt. The caller enforces deadlines."""
    match error:
        case NotAdmittedError():
            return RetryDecision(Step.GIVE_UP, definite=True)
        case ConnectFailedError() | NotLeaderError():
            return RetryDecision(Step.FIND_LEADER, definite=True)
        case ConnectionLostError() | RequestTimeoutError():
            return RetryDecision(Step.FIND_LEADER, definite=False)
        case BrokerResponseError(code=ResponseCode.SERVICE_NOT_AVAILABLE):
            return RetryDecision(Step.FIND_LEADER, error.definite)
        case BrokerResponseError(definite=False):
            return RetryDecision(Step.FIND_LEADER, definite=False)
        case FlowControlError():  # raised locally: too many requests in flight
            return RetryDecision(Step.WAIT, definite=True)
        case BrokerResponseError() if error.code in BUSY:
            return RetryDecision(Step.WAIT, definite=True)
        case BrokerResponseError() if error.code in RETRY_ELSEWHERE_CODES:
            return RetryDecision(Step.ELSEWHERE, definite=True)
        case _:
            return RetryDecision(Step.GIVE_UP, error.definite)


def with_reason(error: DLedgerError, reason: str) -> DLedgerError:
    """Return a call's final error with the `reason` that a broker gave for an earlier attempt."""
    if reason in str(error):
        return error
    explained = copy.copy(error)  # other calls may have failed with the same object
    explained.args = (f"{error}; the broker's last reason was: {reason}",)
    return explained


def backoff_s(failures: int, first_s: float = 0.01, most_s: float = 0.5) -> float:
    """Return the exponential backoff after `failures` consecutive failures (1 or more)."""
    return min(most_s, first_s * 2.0 ** min(failures - 1, 30))
