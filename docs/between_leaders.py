"""Source of the table in docs/rocketmq.md on client behaviour while there is no leader.

`make docs` writes the table. tests/integration/broker/test_failover_responses.py checks these rows
against the responses of a real broker group. The clients' reactions were read from their sources:
rocketmq 5.3, rocketmq-client-go 2.1.2 and rocketmq-clients as of August 2026.
"""

from __future__ import annotations

from typing import Final, NamedTuple


class Row(NamedTuple):
    """A set of requests whose failures clients handle in the same way.

    Attributes:
        what: Purpose of the requests.
        requests: Names of the request codes.
        calls: Names of the gRPC methods.
        java, go, grpc: Each client's reaction to a transient error or an unknown outcome.
    """

    what: str
    requests: tuple[str, ...]
    calls: tuple[str, ...]
    java: str
    go: str
    grpc: str


# Any replica serves these requests, so clients are unaffected.
SERVED: Final = Row(
    "Pull, heartbeat",
    ("PULL_MESSAGE", "LITE_PULL_MESSAGE", "HEART_BEAT", "UNREGISTER_CLIENT", "CHECK_CLIENT_CONFIG"),
    ("PullMessage", "Heartbeat", "NotifyClientTermination"),
    "notice nothing",
    "notices nothing",
    "notice nothing",
)
ROWS: Final = (
    SERVED,
    Row(
        "Send, reply",
        (
            "SEND_MESSAGE",
            "SEND_MESSAGE_V2",
            "SEND_BATCH_MESSAGE",
            "SEND_REPLY_MESSAGE",
            "SEND_REPLY_MESSAGE_V2",
        ),
        ("SendMessage",),
        "try a plain `send` again twice, after a lost connection also one with a callback, which "
        "may store messages twice; otherwise `send` with a queue, a selector or a callback tells "
        "the program",
        "tries again three times, which may store messages twice; `SendAsync` tells the program",
        "try again twice with the same id, which each broker group stores once; Rust, and Node in "
        "a transaction, tell the program",
    ),
    Row(
        "Pop, receive",
        ("POP_MESSAGE",),
        ("ReceiveMessage",),
        "ask again after 3 s",
        "-",
        "ask again; to a simple consumer there is no message",
    ),
    Row(
        "Acknowledge, keep longer, give up",
        ("ACK_MESSAGE", "BATCH_ACK_MESSAGE", "CHANGE_MESSAGE_INVISIBLETIME"),
        ("AckMessage", "ChangeInvisibleDuration", "ForwardMessageToDeadLetterQueue"),
        "give up: the message comes again",
        "-",
        "push consumers try until it is done; simple consumers tell the program",
    ),
    Row(
        "Hand a failed message back",
        ("CONSUMER_SEND_MESSAGE_BACK",),
        (),
        "send it to the group's retry topic themselves",
        "gets no answer: processes it again after 8 s",
        "-",
    ),
    Row(
        "Who has which queues",
        ("GET_CONSUMER_LIST_BY_GROUP", "QUERY_ASSIGNMENT"),
        ("QueryRoute", "QueryAssignment"),
        "keep their queues",
        "gets no answer: keeps its queues",
        "keep what they know; one that starts tells the program",
    ),
    Row(
        "Locks of ordered consumers",
        ("LOCK_BATCH_MQ", "UNLOCK_BATCH_MQ"),
        (),
        "wait with the queue, and ask again",
        "waits with the queue, and asks again",
        "-",
    ),
    Row(
        "Offsets",
        (
            "QUERY_CONSUMER_OFFSET",
            "UPDATE_CONSUMER_OFFSET",
            "GET_MIN_OFFSET",
            "GET_MAX_OFFSET",
            "SEARCH_OFFSET_BY_TIMESTAMP",
        ),
        ("GetOffset", "UpdateOffset", "QueryOffset"),
        "commit again after 5 s; begin with a new queue at the next rebalance",
        "as Java",
        "tell the program",
    ),
    Row(
        "End a transaction",
        ("END_TRANSACTION",),
        ("EndTransaction",),
        "wait for no answer; the broker asks them later",
        "as Java",
        "tell the program; the broker asks them later",
    ),
    Row(
        "Recall, administration",
        ("RECALL_MESSAGE",),
        ("RecallMessage",),
        "tell the program",
        "`CreateTopic` and `DeleteTopic` return no error: look whether it was done",
        "tell the program",
    ),
)


def cells() -> list[tuple[str, str, str, str, str]]:
    """Return the rows of the table."""
    return [
        (row.what, ", ".join((*row.requests, *row.calls)), row.java, row.go, row.grpc)
        for row in ROWS
    ]
