"""Tests of the broker's transactions, using raw requests and the transaction producer."""

import asyncio
import threading
import time
from collections import Counter

import pytest

from broker.replicated import transaction_table
from broker.transactions.service import TransactionService
from dledger import (
    AsyncTransactionProducer,
    Message,
    TransactionProducer,
    TransactionState,
)
from dledger.client.config import ProducerConfig
from dledger.codes import RequestCode, ResponseCode
from dledger.errors import DiskFullError, FlowControlError, MessageRejectedError, RepairPendingError
from dledger.message import decode_stored, iter_stored, parse_offset_message_id
from dledger.remoting.server import Connection
from dledger.testing import LocalCluster
from tests.support.brokers import TestClient, broker_group, ready_leader, single_broker
from tests.support.cluster import QUICK, cluster
from tests.support.waiting import until

pytestmark = pytest.mark.virtual_time

EAGER = {"immunity_s": 0.2, "check_interval_s": 0.2, "check_max": 15}


def messages(answer):
    return list(iter_stored(answer.body))


async def half(client, body, **properties):
    properties = {"TRAN_MSG": "true", "PGROUP": "p", "KEYS": "k", "UNIQ_KEY": "U", **properties}
    answer = await client.send("t", body, properties=properties, sys_flag=4, queue_id=1)
    assert answer.code == 0, answer.remark
    return {
        "producerGroup": "p",
        "tranStateTableOffset": answer.ext["queueOffset"],
        "commitLogOffset": parse_offset_message_id(answer.ext["msgId"])[2],
        "msgId": answer.ext["transactionId"],
    }


async def end(client, ext, what, **more):
    return await client.call(RequestCode.END_TRANSACTION, {**ext, "commitOrRollback": what, **more})


def test_a_half_message_is_hidden_until_commit_and_commit_is_idempotent(tmp_path):
    async def run():
        async with single_broker(tmp_path) as (broker, client):
            await client.create_topic("t", queues=2)
            ext = await half(client, b"x", a="1")
            assert (await client.pull("t", queue_id=1)).code == ResponseCode.PULL_NOT_FOUND
            hidden = await client.pull("RMQ_SYS_TRANS_HALF_TOPIC")
            assert hidden.code == ResponseCode.NO_PERMISSION
            query = {"key": "k", "maxNum": 9, "beginTimestamp": 0, "endTimestamp": 2**62}
            for topic in ("t", "RMQ_SYS_TRANS_HALF_TOPIC"):
                found = await client.call(RequestCode.QUERY_MESSAGE, {**query, "topic": topic})
                assert found.code == ResponseCode.QUERY_NOT_FOUND
            assert (await end(client, ext, 0)).code == 0
            assert (await client.pull("t", queue_id=1)).code == ResponseCode.PULL_NOT_FOUND
            waiting = asyncio.create_task(client.pull("t", queue_id=1, wait_ms=20_000))
            answers = await asyncio.gather(*(end(client, ext, 8) for _ in range(5)))
            assert [answer.code for answer in answers] == [0] * 5
            (message,) = messages(await asyncio.wait_for(waiting, 5))
            assert (message.body, message.sys_flag & 0xC) == (b"x", 8)
            assert message.prepared_transaction_offset == ext["commitLogOffset"]
            assert message.properties["a"] == "1"
            assert message.properties["UNIQ_KEY"] == "U"
            assert not {"TRAN_MSG", "REAL_TOPIC", "REAL_QID"} & set(message.properties)
            assert (await end(client, ext, 8)).code == 0, "and later too"
            (again,) = messages(await client.pull("t", queue_id=1))
            assert again.queue_offset == 0
            contradicted = await end(client, ext, 12)
            assert contradicted.code == ResponseCode.SYSTEM_ERROR
            found = await client.call(RequestCode.QUERY_MESSAGE, {**query, "topic": "t"})
            assert [m.body for m in messages(found)] == [b"x"]
            assert broker._services.context.statistics.topic("t").messages.amount == 1

    asyncio.run(run())


def test_an_open_transaction_survives_log_retention(tmp_path):
    store = {"segment_bytes": 64 * 1024, "disk_free_min_bytes": 1, "retention_bytes": 200_000}

    async def run():
        timing = {"retention_check_s": 0.05, "drain_s": 0.3}
        async with single_broker(tmp_path, store=store, timing=timing) as (broker, client):
            await client.create_topic("t", queues=2)
            committed, rolled_back = await half(client, b"paid"), await half(client, b"refused")
            while broker.log.offset_min <= rolled_back["commitLogOffset"]:
                assert (await client.send("t", bytes(30_000))).code == 0
            for ext, what in ((committed, 8), (rolled_back, 12)):
                answer = await end(client, ext, what)
                assert answer.code == 0, answer.remark
            (message,) = messages(await client.pull("t", queue_id=1))
            assert message.body == b"paid"
            assert message.properties["UNIQ_KEY"] == "U"

    asyncio.run(run())


async def test_a_damaged_copy_of_a_half_message_is_not_committed(tmp_path, monkeypatch):
    store = {"segment_bytes": 64 * 1024, "disk_free_min_bytes": 1, "retention_bytes": 200_000}
    timing = {"retention_check_s": 0.05, "drain_s": 0.3}
    async with single_broker(tmp_path, store=store, timing=timing) as (broker, client):
        await client.create_topic("t", queues=2)
        opened, refused, abandoned = [await half(client, b"pay 100") for _ in range(3)]
        read, service = transaction_table.kept_message, broker._services.transactions
        while broker.log.offset_min <= abandoned["commitLogOffset"]:
            assert (await client.send("t", bytes(30_000))).code == 0
        with monkeypatch.context() as damaged:
            damaged.setattr(
                transaction_table, "kept_message", lambda *at: read(*at).replace(b"y 100", b"y 900")
            )
            assert "is damaged in this replica's state" in (await end(client, opened, 8)).remark
            assert (await end(client, refused, 12)).code == 0
            assert await service._give_up(int(abandoned["tranStateTableOffset"]))
        assert "given up already" in (await end(client, abandoned, 8)).remark
        assert (await end(client, opened, 8)).code == 0
        assert [each.body for each in messages(await client.pull("t", queue_id=1))] == [b"pay 100"]


def test_a_delayed_half_message_is_rejected_and_not_stored(tmp_path):
    """Java 5.x and Go send these, losing the delay or the message (apache/rocketmq #1540)."""

    async def run():
        async with single_broker(tmp_path) as (broker, client):
            await client.create_topic("t", queues=2)
            for name in ("DELAY", "TIMER_DELAY_SEC", "TIMER_DELAY_MS"):
                properties = {"TRAN_MSG": "true", "PGROUP": "p", name: "1"}
                for sys_flag in (0, 4):
                    answer = await client.send("t", b"x", properties=properties, sys_flag=sys_flag)
                    assert answer.code == ResponseCode.MESSAGE_ILLEGAL
                    assert "a transactional message cannot be delayed" in answer.remark
            first = await half(client, b"y")
            assert first["tranStateTableOffset"] == "0"
            assert broker.failure is None

    asyncio.run(run())


@pytest.mark.parametrize("name", ["DELAY", "TIMER_DELAY_SEC", "TIMER_DELAY_MS", "TIMER_DELIVER_MS"])
def test_the_producer_rejects_a_delay_before_sending(name):
    async def run():
        # The port is closed, so an attempt to connect would raise a different error.
        producer = AsyncTransactionProducer("p", checker=None, nameserver="127.0.0.1:1")
        message = Message("t", b"x", properties={name: "3"})
        with pytest.raises(MessageRejectedError, match="cannot be delayed"):
            await producer.send(message, lambda _message, _half: TransactionState.COMMIT)

    asyncio.run(run())


def test_only_the_owning_producer_group_can_end_a_transaction(tmp_path):
    async def run():
        async with single_broker(tmp_path) as (broker, client):
            await client.create_topic("t", queues=2)
            ext = await half(client, b"x")
            for wrong in (
                {"producerGroup": "q"},
                {"tranStateTableOffset": 7},
                {"tranStateTableOffset": -1},
                {"commitLogOffset": 5},
            ):
                assert (await end(client, {**ext, **wrong}, 8)).code == ResponseCode.SYSTEM_ERROR
            assert (await end(client, ext, 5)).code == ResponseCode.INVALID_PARAMETER
            assert (await end(client, ext, 12)).code == 0
            assert (await end(client, ext, 12)).code == 0
            assert (await end(client, ext, 8)).code == ResponseCode.SYSTEM_ERROR
            late = await half(client, b"y", CHECK_IMMUNITY_TIME_IN_SECONDS="10")
            # The test client's born timestamp is in 2023, so the immunity time has passed.
            assert (await end(client, late, 8)).code == ResponseCode.ILLEGAL_OPERATION
            assert (await end(client, late, 8, fromTransactionCheck="true")).code == 0
            assert [m.body for m in messages(await client.pull("t", queue_id=1))] == [b"y"]
            for group in ("bad group", "x" * 2000):
                bad = await client.send("t", b"", sys_flag=4, properties={"PGROUP": group})
                assert bad.code == ResponseCode.INVALID_PARAMETER
            batch = await client.send("t", b"", sys_flag=4, batch=True)
            assert batch.code == ResponseCode.NO_PERMISSION
            assert broker.failure is None

    asyncio.run(run())


def test_a_commit_goes_to_a_queue_that_the_topic_still_has(tmp_path):
    async def run():
        async with single_broker(tmp_path) as (_broker, client):
            await client.create_topic("t", queues=2)
            ext = await half(client, b"x")
            await client.create_topic("t", queues=1)
            assert (await end(client, ext, 8)).code == 0
            (message,) = messages(await client.pull("t", queue_id=0))
            assert (message.body, message.queue_id) == (b"x", 0)

    asyncio.run(run())


def test_checks_of_a_half_message_that_awaits_repair_do_not_count(tmp_path, monkeypatch):
    async def run():
        settings = {**EAGER, "check_max": 1}
        async with single_broker(tmp_path, transactions=settings) as (broker, client):
            await client.create_topic("t", queues=2)
            asked, failed = [], []
            listener = TestClient(client.address)
            listener.remoting = type(listener.remoting)(
                on_request=lambda _, sent: asked.append(sent.code)
            )
            await listener.heartbeat("c", "g", {}, producers=["p"])
            read = broker.log.read

            def read_after_repair(physical_offset, size_bytes):
                if not failed:
                    failed.append(physical_offset)
                    raise RepairPendingError("awaits repair")
                return read(physical_offset, size_bytes)

            monkeypatch.setattr(broker.log, "read", read_after_repair)
            ext = await half(client, b"x")
            await until(lambda: RequestCode.CHECK_TRANSACTION_STATE in asked, "it is asked")
            assert failed == [ext["commitLogOffset"]]
            await listener.remoting.close()

    asyncio.run(run())


@pytest.mark.parametrize("answer", [8, 0], ids=["commit", "unknown"])
async def test_checks_that_wait_behind_others_do_not_count(tmp_path, answer):
    """The producer answers one check per round, newest first, as a slow checker might."""

    def on_request(_connection, command):
        if command.code == RequestCode.CHECK_TRANSACTION_STATE:
            asked.append(command.ext["tranStateTableOffset"])

    async with single_broker(tmp_path, transactions={**EAGER, "check_max": 3}) as (_, client):
        await client.create_topic("t", queues=2)
        halves, asked = [await half(client, b"%d" % number) for number in range(8)], []
        listener = TestClient(client.address)
        listener.remoting = type(listener.remoting)(on_request=on_request)
        await listener.heartbeat("c", "g", {}, producers=["p"])
        for ext in reversed(halves[1:]):
            asked.clear()
            await until(lambda: halves[0]["tranStateTableOffset"] in asked, "the next round")
            assert (await end(client, ext, answer, fromTransactionCheck=True)).code == 0
        assert (await end(client, halves[0], 8, fromTransactionCheck=True)).code == 0
        await listener.remoting.close()


async def test_checks_count_if_the_answer_is_a_commit_to_a_deleted_topic(tmp_path):
    def on_request(_connection, command):
        if command.code == RequestCode.CHECK_TRANSACTION_STATE:
            answers.append(asyncio.create_task(end(client, ext, 8, fromTransactionCheck=True)))

    async with single_broker(tmp_path, transactions={**EAGER, "check_max": 3}) as (broker, client):
        await client.create_topic("t", queues=2)
        ext, answers = await half(client, b"x"), []
        await client.call(RequestCode.DELETE_TOPIC_IN_BROKER, {"topic": "t"})
        listener = TestClient(client.address)
        listener.remoting = type(listener.remoting)(on_request=on_request)
        await listener.heartbeat("c", "g", {}, producers=["p"])
        await until(lambda: not broker.store.rows.scan("transactions", b"h"), "it is abandoned")
        codes = [answer.code for answer in await asyncio.gather(*answers)]
        assert codes == [ResponseCode.TOPIC_NOT_EXIST] * 3
        [abandoned] = messages(await client.pull(transaction_table.GIVEN_UP_TOPIC))
        assert abandoned.body == b"x"
        await listener.remoting.close()


async def test_a_check_that_a_full_connection_drops_does_not_count(tmp_path, monkeypatch):
    async with single_broker(tmp_path, transactions={**EAGER, "check_max": 1}) as (_, client):
        await client.create_topic("t", queues=2)
        dropped = []
        monkeypatch.setattr(Connection, "send_oneway", lambda _, code, *__: dropped.append(code))
        await client.heartbeat("c", "g", {}, producers=["p"])
        ext = await half(client, b"x")
        await until(lambda: dropped.count(RequestCode.CHECK_TRANSACTION_STATE) >= 3)
        assert (await end(client, ext, 8, fromTransactionCheck=True)).code == 0


async def test_a_check_that_a_follower_refuses_does_not_count(tmp_path, monkeypatch):
    def busy(*_):
        refused.append(True)
        raise FlowControlError("too many connections")

    async with broker_group(tmp_path, transactions={**EAGER, "check_max": 1}) as brokers:
        leader, refused = await ready_leader(brokers), []
        for follower in (each for each in brokers.values() if each is not leader):
            monkeypatch.setattr(follower._services.clients, "send_check_back", busy)
        client = TestClient(leader.address)
        await client.create_topic("t", queues=2)
        ext = await half(client, b"x")
        await until(lambda: len(refused) >= 6)
        assert (await end(client, ext, 8, fromTransactionCheck=True)).code == 0
        await client.close()


async def test_a_commit_that_overload_refuses_suspends_the_limits(tmp_path, monkeypatch):
    async with single_broker(tmp_path, transactions={**EAGER, "check_max": 1}) as (broker, client):
        await client.create_topic("t", queues=2)
        ext, asked = await half(client, b"x"), []
        with monkeypatch.context() as overloaded:
            overloaded.setattr(broker._services.context.gate, "_pending_bytes_max", 0)
            assert (await end(client, ext, 8)).code == ResponseCode.SYSTEM_BUSY
        monkeypatch.setattr(Connection, "send_oneway", lambda _, code, *__: not asked.append(code))
        await client.heartbeat("c", "g", {}, producers=["p"])
        await until(lambda: asked.count(RequestCode.CHECK_TRANSACTION_STATE) >= 3)
        assert (await end(client, ext, 8, fromTransactionCheck=True)).code == 0


def test_a_transaction_is_discarded_after_check_max_checks(tmp_path):
    async def run():
        settings = {**EAGER, "check_max": 3}
        async with single_broker(tmp_path, transactions=settings) as (broker, client):
            await client.create_topic("t", queues=2)
            asked = []

            def on_request(_connection, command):
                asked.append((command.code, dict(command.ext), decode_stored(command.body)))

            client.remoting._on_request = on_request
            ext = await half(client, b"x")
            rows = broker.store.rows
            await asyncio.sleep(1.0)
            assert asked == [], "nobody of the group is there"
            listener = TestClient(client.address)
            listener.remoting = type(listener.remoting)(on_request=on_request)
            await listener.heartbeat("c", "g", {}, producers=["p"])
            await until(lambda: len(asked) == 3, "it is asked as often as allowed")
            code, fields, message = asked[0]
            assert code == RequestCode.CHECK_TRANSACTION_STATE
            assert fields["tranStateTableOffset"] == ext["tranStateTableOffset"]
            assert fields["commitLogOffset"] == str(ext["commitLogOffset"])
            assert (message.topic, message.queue_id, message.body) == ("t", 1, b"x")
            assert message.properties["PGROUP"] == "p"
            times = [m.properties["TRANSACTION_CHECK_TIMES"] for _, _, m in asked]
            assert times == ["1", "2", "3"]

            async def given_up():
                found = await client.pull("TRANS_CHECK_MAX_TIME_TOPIC")
                return found.code == 0 and messages(found)

            (message,) = await until(given_up, "it is moved out of the way")
            assert (message.body, message.properties["REAL_TOPIC"]) == (b"x", "t")
            assert rows.scan("transactions", b"h") == rows.scan("transactions", b"d") == []
            assert (await end(client, ext, 8)).code == ResponseCode.SYSTEM_ERROR
            assert len(asked) == 3
            assert broker._services.context.counters.abandoned_transactions == 1
            await listener.close()

    asyncio.run(run())


def test_the_transaction_producer_survives_failover(tmp_path):
    async def run():
        async with cluster(tmp_path, transactions=EAGER) as group:
            await group.create_topic("t", queues=2)
            states = {}  # outcomes of the local transactions
            checked = Counter()

            async def checker(message):
                checked[message.body] += 1
                return states.get(message.body, TransactionState.UNKNOWN)

            producer = AsyncTransactionProducer(
                "pg",
                checker=checker,
                nameserver=group.nameserver,
                config=ProducerConfig(session=QUICK),
            )
            async with producer:

                async def one(number):
                    body = b"%d" % number
                    outcome = TransactionState.COMMIT if number % 3 else TransactionState.ROLLBACK

                    def local(_message, half):
                        assert half.queue.topic == "t"
                        states[body] = outcome
                        # Leave every second transaction to the checker.
                        return outcome if number % 2 else TransactionState.UNKNOWN

                    result = await producer.send(Message("t", body, keys=["key"]), local)
                    assert result.is_ended == bool(number % 2)

                for number in range(10):
                    await one(number)
                killing = asyncio.create_task(group.kill_leader())
                for number in range(10, 60):
                    await one(number)
                new = await killing
                wanted = Counter(b"%d" % n for n in range(60) if n % 3)
                client = TestClient(new.address)

                async def seen():
                    found = Counter()
                    for queue_id in range(2):
                        answer = await client.pull("t", queue_id=queue_id, message_count_max=500)
                        found.update(m.body for m in messages(answer))
                    return found

                async def complete():
                    return set(await seen()) >= set(wanted)

                await until(complete, "the checker settles the rest", 20)

                def settled():
                    return not new.store.rows.scan("transactions", b"h")

                await until(settled, "no transaction stays open", 20)
                found = await seen()
                assert set(found) == set(wanted)
                # As with any send, an unknown outcome can store a half message twice.
                assert sum(found.values()) - len(wanted) <= 1, found - wanted
                assert sum(checked.values()) >= 25
                await client.close()
            await group.same_state()

    asyncio.run(run())


@pytest.mark.steady_time
def test_the_blocking_producer_runs_the_checker_on_another_thread(tmp_path):
    async def run():
        async with cluster(tmp_path, count=1, transactions=EAGER) as group:
            await group.create_topic("t", queues=1)
            asked = threading.Event()
            threads = []

            def work():
                def checker(message):
                    threads.append(threading.current_thread())
                    asked.set()
                    return TransactionState.COMMIT

                with TransactionProducer(
                    "pg",
                    checker=checker,
                    nameserver=group.nameserver,
                    config=ProducerConfig(session=QUICK),
                ) as producer:

                    def local(message, _half):
                        threads.append(threading.current_thread())
                        return (
                            TransactionState.COMMIT
                            if message.body == b"1"
                            else TransactionState.UNKNOWN
                        )

                    first = producer.send(Message("t", b"1"), local)
                    second = producer.send(Message("t", b"2"), local)
                    assert (first.is_ended, second.is_ended) == (True, False)
                    assert threads == [threading.current_thread()] * 2
                    assert asked.wait(10)
                    assert threads[2] is not threading.current_thread()
                    return [r.half.message_id for r in (first, second)]

            ids = await asyncio.to_thread(work)
            client = TestClient((await group.leader()).address)

            async def both():
                found = messages(await client.pull("t"))
                return [m.unique_key for m in found] == ids

            await until(both, "both are committed")
            await client.close()

    asyncio.run(run())


@pytest.mark.parametrize("limit", [{"check_max": 2}, {"age_max_s": 1}])
async def test_a_commit_that_a_full_disk_refuses_is_not_abandoned(tmp_path, monkeypatch, limit):
    async with single_broker(tmp_path, transactions=EAGER | limit) as (broker, client):
        await client.create_topic("t", queues=2)
        appender, answers, ext = broker._services.context.appender, [], {}

        def refuse(*_arguments):
            raise DiskFullError("disk full")

        async def answer_check(*_arguments):
            answers.append(await end(client, ext, 8, fromTransactionCheck="true"))
            return True

        ext |= await half(client, b"paid")
        monkeypatch.setattr(TransactionService, "_send_check_back", answer_check)
        with monkeypatch.context() as full:
            full.setattr(appender, "check_space", refuse)
            assert (await end(client, ext, 8)).code
            await until(lambda: len(answers) >= 8, "the broker keeps asking")
        await until(lambda: answers[-1].code == 0, "the commit is stored")
        assert [each.body for each in messages(await client.pull("t", queue_id=1))] == [b"paid"]


@pytest.mark.parametrize("forgets", [False, True])
async def test_a_refused_commit_outlasts_its_producers_absence(tmp_path, monkeypatch, forgets):
    async with single_broker(tmp_path, transactions=EAGER | {"age_max_s": 1}) as (broker, client):
        await client.create_topic("t", queues=2)
        appender, missed, answers = broker._services.context.appender, [], []

        def refuse(*_arguments):
            raise DiskFullError("disk full")

        async def find_nobody(service, *_arguments):
            missed.append(service)
            return False

        async def answer_check(*_arguments):
            answers.append(await end(client, ext, 8, fromTransactionCheck="true"))
            return True

        ext, began_s = await half(client, b"paid"), time.monotonic()
        monkeypatch.setattr(TransactionService, "_send_check_back", find_nobody)
        with monkeypatch.context() as full:
            full.setattr(appender, "check_space", refuse)
            assert (await end(client, ext, 8)).code
            await until(lambda: missed and time.monotonic() > began_s + 1.5, "it is too old")
            if forgets:
                missed[0].on_serving(broker.raft.term)
        monkeypatch.setattr(TransactionService, "_send_check_back", answer_check)
        await until(lambda: answers and answers[-1].code == 0, "the commit is stored")
        assert [each.body for each in messages(await client.pull("t", queue_id=1))] == [b"paid"]


async def test_a_transaction_that_aged_behind_a_full_log_is_checked_again(tmp_path, monkeypatch):
    async with single_broker(tmp_path, transactions=EAGER | {"age_max_s": 1}) as (broker, client):
        await client.create_topic("t", queues=2)
        answers = []

        def refuse():
            raise DiskFullError("disk full")

        async def answer_check(*_arguments):
            answers.append(await end(client, ext, 8, fromTransactionCheck="true"))
            return True

        ext, began_s = await half(client, b"paid"), time.monotonic()
        with monkeypatch.context() as full:
            full.setattr(broker._services.context.gate, "check", refuse)
            monkeypatch.setattr(TransactionService, "_send_check_back", answer_check)
            assert (await end(client, ext, 8)).code
            await until(lambda: time.monotonic() > began_s + 1.5, "it is too old")
        await until(lambda: answers and answers[-1].code == 0, "the commit is stored")


@pytest.mark.steady_time
async def test_a_burst_of_checks_reaches_the_checker():
    asked = set()

    async def checker(message):
        asked.add(message.body)
        await asyncio.sleep(0.02)
        return TransactionState.UNKNOWN

    settings = {"transactions": {"immunity_s": 600, "check_interval_s": 3600}}
    with LocalCluster(replicas=1, settings=settings) as local:
        local.create_topic("t")
        place = {"nameserver": local.nameserver}
        async with AsyncTransactionProducer("p", checker=checker, **place) as producer:
            await asyncio.gather(*(producer.prepare(Message("t", b"%d" % n)) for n in range(1000)))
            await asyncio.to_thread(local.advance, seconds=601)
            await until(lambda: len(asked) == 1000, "one round of checks covers all")
