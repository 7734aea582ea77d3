"""Acknowledgements go together while others are under way, and each gets its own answer."""

import asyncio

import pytest

from dledger.client.consumer.ack_batcher import UNDER_WAY_MAX, AckBatches, settle
from dledger.codes import EXT_PATIENCE_MS, RequestCode, ResponseCode
from dledger.errors import BrokerResponseError, ReceiptHandleError, RequestTimeoutError
from dledger.message import NORMAL_MARK, ReceiptHandle, decode_receipt
from dledger.remoting.bodies.pop import decode_batch_ack
from tests.support.virtual_loop import run_virtual


class Session:
    """A leader that takes a millisecond. Refuses offsets in `stale`, and what `error` says."""

    def __init__(self, *, stale=(), error=None):
        self.requests = []
        self.stale = set(stale)
        self.error = error

    async def call_leader(self, broker_name, code, header=None, body=b""):
        if code is RequestCode.ACK_MESSAGE:
            offsets = [decode_receipt(header.handle).offset]
        else:
            offsets = [
                entry.start + place
                for entry in decode_batch_ack(body).acks
                for place in range(1024)
                if int.from_bytes(entry.bitmap(), "little") >> place & 1
            ]
        self.requests.append(offsets)
        await asyncio.sleep(0.001)
        if self.error is not None and code is RequestCode.BATCH_ACK_MESSAGE:
            raise self.error
        if self.stale & set(offsets):
            raise BrokerResponseError(ResponseCode.NO_MESSAGE, "stale")


def test_stale_since_an_earlier_attempt_is_not_definite():
    class Unsure:
        async def call_leader(self, *_):
            raise BrokerResponseError(ResponseCode.NO_MESSAGE, "stale", definite=False)

    async def main():
        with pytest.raises(ReceiptHandleError) as found:
            await settle(Unsure(), handle(7), RequestCode.CHANGE_MESSAGE_INVISIBLETIME, None)
        assert not found.value.definite

    run_virtual(main())


def handle(offset, *, start=0, queue=0):
    return ReceiptHandle(start, 17, 60_000, 0, NORMAL_MARK, "a", queue, offset)


async def ack_all(acks, offsets):
    """Returns what became of each."""
    return await asyncio.gather(
        *(acks.ack(handle(offset), "t") for offset in offsets), return_exceptions=True
    )


def test_one_goes_alone_and_those_of_a_moment_together():
    async def main():
        session = Session()
        acks = AckBatches(session, "g")
        await acks.ack(handle(7), "t")
        assert await ack_all(acks, range(20)) == [None] * 20
        assert session.requests == [[7], list(range(20))]

    run_virtual(main())


def test_what_comes_while_enough_is_under_way_goes_with_the_next():
    async def main():
        session = Session()
        acks = AckBatches(session, "g")
        tasks = []
        for offset in range(10):
            tasks.append(asyncio.ensure_future(acks.ack(handle(offset), "t")))
            await asyncio.sleep(0.00001)
        await asyncio.gather(*tasks)
        assert len(session.requests) == UNDER_WAY_MAX + 1
        assert session.requests[-1] == list(range(UNDER_WAY_MAX, 10))

    run_virtual(main())


def test_a_stale_handle_fails_alone():
    async def main():
        session = Session(stale=[3])
        results = await ack_all(AckBatches(session, "g"), range(5))
        assert [type(result) for result in results] == [
            ReceiptHandleError if offset == 3 else type(None) for offset in range(5)
        ]

    run_virtual(main())


def test_several_in_one_call_have_an_answer_each():
    async def main():
        code = ResponseCode.REQUEST_CODE_NOT_SUPPORTED
        for error in (None, BrokerResponseError(code, "what?")):
            acks = AckBatches(Session(stale=[3], error=error), "g")
            for _ in range(2):  # from the second time on it is known how to ask
                results = await acks.ack_all([(handle(offset), "t") for offset in range(5)])
                assert [type(result) for result in results] == [
                    ReceiptHandleError if offset == 3 else type(None) for offset in range(5)
                ]

    run_virtual(main())


def test_who_is_not_patient_does_not_wait_behind_those_who_are():
    class Patient(Session):
        async def call_leader(self, broker_name, code, header=None, body=b""):
            if isinstance(header, dict):
                await asyncio.sleep(int(header[EXT_PATIENCE_MS]) / 1000)
            await super().call_leader(broker_name, code, header, body)

    async def main():
        acks, loop = AckBatches(Patient(), "g"), asyncio.get_running_loop()
        patient = []
        for start in range(0, 50, 10):
            handles = [(handle(start + place), "t") for place in range(10)]
            patient.append(asyncio.ensure_future(acks.ack_all(handles, patience_s=0.1)))
            await asyncio.sleep(0.001)
        began = loop.time()
        assert await ack_all(acks, [50, 51]) == [None] * 2
        assert loop.time() < began + 0.05
        assert await asyncio.gather(*patient) == [[None] * 10] * 5

    run_virtual(main())


def test_a_broker_without_batches_is_asked_for_one_once():
    async def main():
        code = ResponseCode.REQUEST_CODE_NOT_SUPPORTED
        session = Session(error=BrokerResponseError(code, "what?"))
        acks = AckBatches(session, "g")
        for _ in range(2):
            assert await ack_all(acks, range(3)) == [None] * 3
        assert session.requests == [[0, 1, 2], [0], [1], [2], [0], [1], [2]]

    run_virtual(main())


@pytest.mark.parametrize(
    "error",
    [
        RequestTimeoutError("no answer"),
        BrokerResponseError(ResponseCode.SYSTEM_BUSY, "later"),
    ],
    ids=repr,
)
def test_what_concerns_all_is_everybodys_error(error):
    async def main():
        session = Session(error=error)
        results = await ack_all(AckBatches(session, "g"), range(3))
        assert results == [error] * 3
        assert len(session.requests) == 1

    run_virtual(main())


def test_who_waits_no_more_changes_nothing_for_the_others():
    async def main():
        session = Session()
        acks = AckBatches(session, "g")
        tasks = [asyncio.ensure_future(acks.ack(handle(offset), "t")) for offset in range(3)]
        await asyncio.sleep(0.0005)
        tasks[1].cancel()
        await tasks[0]
        await tasks[2]
        with pytest.raises(asyncio.CancelledError):
            await tasks[1]

    run_virtual(main())
