"""The mqadmin commands to test and their expected output."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field, replace


@dataclass(frozen=True, kw_only=True)
class Facts:
    """Names, addresses and message ids of the cluster under test.

    Attributes:
        leader: The replica address of the first broker group's leader.
        master: The address advertised under broker id 0, which follows the leader.
        made: Name prefix for the topics and groups that mqadmin creates.
    """

    cluster: str
    broker: str
    leader: str
    master: str
    topic: str
    group: str
    producer_group: str
    offset_id: str
    unique_key: str
    key: str
    client_id: str
    queue_id: int
    queue_offset: int
    message_broker: str
    begin: str
    made: str = ""


@dataclass(frozen=True, kw_only=True)
class Case:
    """An mqadmin command line and its expected output.

    Attributes:
        expected: Regular expressions that must all match the output.
        refused: Regular expressions that must not match.
        endless: The command never exits, so it is stopped once all of `expected` match.
        expects_exception: The command is expected to print an exception.
        version: Run only with mqadmin versions that have this prefix.
    """

    arguments: Sequence[str]
    expected: Sequence[str]
    refused: Sequence[str] = field(default_factory=tuple)
    endless: bool = False
    expects_exception: bool = False
    version: str = ""

    @property
    def command(self) -> str:
        """The subcommand."""
        return self.arguments[0]


def cases(f: Facts) -> list[Case]:
    """Return all cases in dependency order."""
    return [
        *_cluster(f),
        *_topics(f),
        *_groups(f),
        *_messages(f),
        *_printing_and_sending(f),
        *_settings(f),
        *_users(f),
        *_cleanup(f),
    ]


def cases_of_a_team(f: Facts) -> list[Case]:
    """Return the cases that involve only one topic, one consumer group or their messages."""
    of_the_cluster = {
        *("topicList", "statsAll", "brokerConsumeStats"),
        *("producer", "producerConnection"),  # producer groups have no owner
        "queryMsgTraceById",  # all teams share one trace topic
    }
    found = [
        *_topics(f),
        *_groups(f),
        *_messages(f),
        *_printing_and_sending(f),
        *_cleanup(f),
    ]
    return [
        case
        for case in found
        if case.command not in of_the_cluster and list(case.arguments) != ["consumerProgress"]
    ]


def _case(line: Sequence[str], *expected: str, **more: object) -> Case:
    return Case(arguments=list(line), expected=expected, **more)  # type: ignore[arg-type]


def _cluster(f: Facts) -> list[Case]:
    replica = rf"{f.broker}\s+0\s+{f.master}"
    return [
        _case(["clusterList"], replica, r"broker-b\s+[123]\s", r"dledger"),
        _case(["clusterList", "-m"], rf"{f.cluster}\s+{f.broker}\s+[1-9]\d*|{f.broker}"),
        _case(["clusterRT", "-c", f.cluster, "-a", "3", "-i", "1"], f.broker, endless=True),
        _case(
            ["brokerStatus", "-b", f.leader],
            r"brokerVersionDesc\s+: dledger",
            r"putTps\s+: [1-9]\d*\.\d+ ",
            r"raftRole\s+: leader",
        ),
        _case(["brokerStatus", "-c", f.cluster], rf"{f.leader}\s+putTps", r"broker|putTps"),
        _case(["getNamesrvConfig"], r"listenPort\s+=\s*\d+"),
        _case(
            ["getBrokerConfig", "-b", f.leader], rf"broker_name\s+=\s+{f.broker}", r"store\.flush"
        ),
    ]


def _topics(f: Facts) -> list[Case]:
    return [
        _case(["topicList"], rf"(?m)^{f.topic}$", "TBW102"),
        _case(["topicList", "-c"], rf"{f.cluster}\s+{f.topic}\s+{f.group}"),
        _case(
            ["topicRoute", "-t", f.topic], f'"brokerName":"{f.broker}"', r'0:"127\.0\.0\.\d+:\d+"'
        ),
        _case(["topicStatus", "-t", f.topic], rf"{f.broker}\s+0\s+0\s+[1-9]\d*\s+20\d\d-"),
        _case(["topicClusterList", "-t", f.topic], rf"(?m)^{f.cluster}$"),
        _case(
            [
                "updateTopic",
                "-c",
                f.cluster,
                "-t",
                f"{f.made}made-by-mqadmin",
                "-r",
                "3",
                "-w",
                "3",
            ],
            rf"create topic to {f.master} success",
            "readQueueNums=3",
        ),
        _case(["topicStatus", "-t", f"{f.made}made-by-mqadmin"], rf"{f.broker}\s+2\s+0\s+0"),
        _case(["statsAll", "-t", f.topic], rf"{f.topic}\s+{f.group}\s+\d+\s+[1-9]\d*\.\d+"),
    ]


def _groups(f: Facts) -> list[Case]:
    return [
        _case(
            ["updateSubGroup", "-c", f.cluster, "-g", f"{f.made}group-by-mqadmin", "-r", "7"],
            rf"create subscription group to {f.master} success",
        ),
        _case(
            ["consumerProgress", "-g", f.group],
            rf"{f.topic}\s+{f.broker}\s+0\s+\d+\s+\d+",
            r"Consume TPS: [1-9]\d*\.\d+",
            "Diff Total",
        ),
        _case(["consumerProgress"], rf"{f.group}\s+1\s"),
        _case(
            ["consumerConnection", "-g", f.group],
            f.client_id,
            rf"(?m)^{f.topic}\s+\*\s*$|Topic: {f.topic}",
        ),
        _case(["producerConnection", "-g", f.producer_group, "-t", f.topic], "PYTHON"),
        _case(
            ["consumerStatus", "-g", f.group],
            f.client_id,
            "Same subscription",
            "Rebalance OK",
            refused=("maybe blocked",),
        ),
        _case(
            ["consumerStatus", "-g", f.group, "-i", f.client_id],
            "#Consumer Properties#",
            rf"{f.topic}\s+{f.broker}\s+0\s+\d+",
            "#Consumer RT&TPS#",
        ),
        _case(
            ["cloneGroupOffset", "-s", f.group, "-d", f"{f.made}group-by-mqadmin", "-t", f.topic],
            "clone group offset success",
        ),
        _case(
            ["resetOffsetByTime", "-g", f"{f.made}group-by-mqadmin", "-t", f.topic, "-s", "-1"],
            rf"{f.broker}\s+0\s+\d+",
        ),
    ]


def _messages(f: Facts) -> list[Case]:
    queue = str(f.queue_id)
    return [
        _case(["queryMsgById", "-i", f.offset_id], rf"Topic:\s+{f.topic}", f.group, version="4"),
        _case(
            ["queryMsgById", "-t", f.topic, "-i", f.offset_id],
            rf"Topic:\s+{f.topic}",
            rf"{f.group}, trackType=CONSUMED,",
            version="5",
        ),
        _case(["queryMsgByKey", "-t", f.topic, "-k", f.key], rf"{f.unique_key}|{f.offset_id}"),
        _case(
            ["queryMsgByUniqueKey", "-t", f.topic, "-i", f.unique_key],
            rf"Topic:\s+{f.topic}",
            r"Queue Offset:\s+\d+",
        ),
        _case(
            [
                "queryMsgByUniqueKey",
                "-t",
                f.topic,
                "-i",
                f.unique_key,
                "-g",
                f.group,
                "-d",
                f.client_id,
            ],
            "CR_SUCCESS",
        ),
        _case(
            [
                "queryMsgByOffset",
                "-t",
                f.topic,
                "-b",
                f.message_broker,
                "-i",
                queue,
                "-o",
                str(f.queue_offset),
            ],
            rf"Topic:\s+{f.topic}",
            f.offset_id,
        ),
    ]


def _printing_and_sending(f: Facts) -> list[Case]:
    queue = str(f.queue_id)
    return [
        _case(
            ["printMsg", "-t", f.topic, "-b", f.begin, "-d", "true"],
            rf"topic={f.topic}|Topic.*{f.topic}|BODY",
        ),
        _case(
            ["printMsgByQueue", "-t", f.topic, "-a", f.message_broker, "-i", queue, "-p", "true"],
            r"MSGID|msgId",
        ),
        _case(["sendMessage", "-t", f.topic, "-p", "from mqadmin"], "SEND_OK"),
        _case(["queryMsgTraceById", "-i", f.unique_key], "Pub", f.group, "success"),
        _case(["sendMessage", "-t", f.topic, "-p", "traced", "-m", "true"], "SEND_OK"),
        _case(["consumeMessage", "-t", f.topic, "-c", "5"], r"MSGID|Consume ok"),
        _case(
            [
                "consumeMessage",
                "-t",
                f.topic,
                "-b",
                f.message_broker,
                "-i",
                queue,
                "-o",
                "0",
                "-c",
                "2",
            ],
            "Consume ok",
        ),
        _case(
            ["checkMsgSendRT", "-t", f.topic, "-a", "5", "-s", "64"],
            r"\strue\s",
            r"Avg RT: \d+\.\d+",
        ),
    ]


def _settings(f: Facts) -> list[Case]:
    return [
        _case(
            ["updateBrokerConfig", "-b", f.leader, "-k", "log_level", "-v", "INFO"],
            "update broker config success",
        ),
        _case(
            ["updateBrokerConfig", "-b", f.leader, "-k", "store.segment_bytes", "-v", "1"],
            "cannot be changed while the broker runs",
            expects_exception=True,
        ),
        _case(
            ["updateKvConfig", "-s", "ours", "-k", "colour", "-v", "blue"],
            "create or update kv config to namespace success",
        ),
        _case(["deleteKvConfig", "-s", "ours", "-k", "colour"], "delete kv config .*success"),
        _case(
            ["wipeWritePerm", "-b", f.broker], rf"wipe write perm of broker\[{f.broker}\].*[1-9]\d*"
        ),
        _case(["topicRoute", "-t", f.topic], r'"perm":4'),
        _case(
            ["addWritePerm", "-b", f.broker], rf"add write perm of broker\[{f.broker}\].*[1-9]\d*"
        ),
        _case(["topicRoute", "-t", f.topic], r'"perm":6', refused=(r'"perm":4',)),
    ]


def _users(f: Facts) -> list[Case]:
    to_all = ["-c", f.cluster]
    one = [*to_all, "-u", "ann"]
    hers = [*to_all, "-s", "User:ann"]
    rule = ["-r", f"Topic:{f.topic}", "-a", "Pub,Sub", "-d", "Allow"]
    cases = [
        _case(["createUser", *one, "-p", "a-secret-of-ann", "-t", "Normal"], "success"),
        _case(["getUser", *one], r"ann\s+\S*\s*Normal\s+enable", refused=("a-secret-of-ann",)),
        _case(["updateUser", *one, "-s", "disable"], "success"),
        _case(["listUser", *to_all], r"ann\s+\S*\s*Normal\s+disable"),
        _case(["createAcl", *hers, *rule], "success"),
        _case(["getAcl", *hers], rf"User:ann\s+Custom\s+Topic:{f.topic}\s+.*Pub.*Allow"),
        _case(["updateAcl", *hers, "-r", "Group:*", "-a", "Sub", "-d", "Deny"], "success"),
        _case(["listAcl", *to_all], rf"Topic:{f.topic}\s", r"Group:\*\s+.*Deny"),
        _case(["deleteAcl", *hers, "-r", "Group:*"], "success"),
        _case(["deleteUser", *one], "success"),
        _case(["listUser", *to_all], refused=("ann",)),
    ]
    return [replace(case, version="5") for case in cases]


def _cleanup(f: Facts) -> list[Case]:
    return [
        _case(["deleteSubGroup", "-c", f.cluster, "-g", f"{f.made}group-by-mqadmin"], "success"),
        _case(
            ["deleteTopic", "-c", f.cluster, "-t", f"{f.made}made-by-mqadmin"],
            rf"delete topic \[{f.made}made-by-mqadmin\] from cluster .* success",
        ),
        _case(["brokerConsumeStats", "-b", f.leader], rf"{f.topic}\s+{f.group}"),
        _case(["producer", "-b", f.leader], f.producer_group, version="5"),
    ]
