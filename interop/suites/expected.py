"""Apache RocketMQ tests that are expected to fail against dledger, with reasons."""

from __future__ import annotations

from collections.abc import Mapping
from enum import Enum
from typing import Final, NamedTuple


class Kind(Enum):
    """The category of an expected failure."""

    INSIDE = "looks inside a broker in its own JVM"
    DIFFERENT = "wants what we do otherwise on purpose"
    SUITE = "expects what holds in its own set-up only"
    FAULT = "is right: this has to be mended"


class Reason(NamedTuple):
    """The category and explanation of an expected failure."""

    kind: Kind
    text: str


INSIDE: Final = "looks inside a broker in this JVM"  # must match `IntegrationTestBase.java`
_NEW_TOPICS: Final = Reason(Kind.DIFFERENT, "the first message creates a topic")
_HIDDEN: Final = Reason(Kind.DIFFERENT, "a message may be hidden for 1 ms to 3 days")
_AS_ASKED: Final = Reason(Kind.DIFFERENT, "who asks for 50 messages gets 50, not 32")
_IN_ORDER: Final = Reason(
    Kind.DIFFERENT, "in order, too, acknowledged messages do not come again with failed ones"
)
_STORE: Final = Reason(Kind.INSIDE, "asks for the class of its store")
_STATIC: Final = Reason(Kind.DIFFERENT, "there are no static topics")

# Keyed by a substring of "Class.method".
EXPECTED: Final[Mapping[str, Reason]] = {
    "BatchSendIT.testBatchSend_SysInnerBatch": Reason(
        Kind.DIFFERENT, "there are no queues of type BatchCQ"
    ),
    "BatchSendIT.testBatchSend_SysOuterBatch": _STORE,
    "BatchSendIT.testBatchSend_ViewMessage": _STORE,
    "DelayMessageTest.testDelayTime24hAfter": Reason(Kind.DIFFERENT, "delays may last 45 days"),
    "ProducerInitTest.testSetNotExistTopic": _NEW_TOPICS,
    "ProducerInitTest.testSetTwoTopicWithOneNotExist": _NEW_TOPICS,
    "PushConsumerInitTest.testErrorTopic": _NEW_TOPICS,
    "SimpleConsumerInitTest.testReceiveInvisibleDuration": _HIDDEN,
    "SimpleOrderParamTest.testFIFO_simple_receive_multi_nack": _IN_ORDER,
    "SimpleParamTest.test_waitAckException_reReceive_ack": Reason(
        Kind.DIFFERENT, "a late acknowledgement counts until the message is delivered again"
    ),
    "ParamTest.testNormal_pull_receive_maxsize_sync": _AS_ASKED,
    "ParamTest.testNormal_simple_receive_maxsize_sync": _AS_ASKED,
    "ClusterGrpcIT.testQueryRoute": Reason(
        Kind.SUITE, "counts queues once for each replica, and expects no replicas"
    ),
    "PopOrderlyIT.testPopMessageOrderlyThenChangeInvisibleTimeMidMessage": _IN_ORDER,
    "StaticTopicIT": _STATIC,
}


def reason(name: str, problem: str) -> Reason | None:
    """Return the reason why a test is expected to fail, or `None` if it should pass."""
    if INSIDE in problem:
        return Reason(Kind.INSIDE, problem[problem.index(INSIDE) :])
    return next((why for part, why in EXPECTED.items() if part in name), None)
