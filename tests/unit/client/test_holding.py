"""Messages that a worker holds: prolonged while it lives, settled, known when they come again."""

import asyncio

from dledger.client.consumer.lease_renewal import Ending, Holds
from dledger.errors import ReceiptHandleError, RequestTimeoutError
from dledger.message import ReceivedMessage
from tests.support.virtual_loop import run_virtual

LEASE_S = 9.0


class Receiver:
    """Notes what it is told; errors to come are in `errors`."""

    def __init__(self, group="g"):
        self.group = group
        self.told = []
        self.errors = []

    async def _tell(self, *what):
        await asyncio.sleep(0.001)
        if self.errors and (error := self.errors.pop(0)) is not None:
            raise error
        self.told.append(what)

    async def ack(self, message):
        await self._tell("ack", message.queue_id)

    async def ack_all(self, messages, *, patience_s):
        await asyncio.sleep(0.001)
        errors = [self.errors.pop(0) if self.errors else None for _ in messages]
        done = [m.queue_id for m, error in zip(messages, errors, strict=True) if error is None]
        self.told.append(("together", *done))
        return errors

    async def reject(self, message, reason=""):
        await self._tell("reject", message.queue_id)

    async def change_invisible_duration(self, message, seconds):
        await self._tell(seconds, message.queue_id)


def message(delivery=1, offset=5):
    """`delivery` stands for the receipt handle."""
    return ReceivedMessage(
        topic="t", body=b"", broker_name="a", physical_offset=offset, queue_id=delivery
    )


def test_a_message_is_prolonged_until_it_is_settled():
    async def main():
        receiver, holds = Receiver(), Holds(LEASE_S)
        held = holds.add(receiver, message())
        await asyncio.sleep(LEASE_S * 2)
        prolonged = len(receiver.told)
        assert prolonged >= 4
        await holds.acknowledge(held)
        await asyncio.sleep(LEASE_S)
        assert receiver.told[prolonged:] == [("ack", 1)]
        assert len(holds) == 0
        await holds.close(1)

    run_virtual(main())


def test_an_acknowledgement_is_repeated_until_a_broker_takes_it():
    async def main():
        receiver, holds = Receiver(), Holds(LEASE_S)
        receiver.errors = [RequestTimeoutError("no leader")] * 5
        await holds.acknowledge(holds.add(receiver, message()))
        assert receiver.told == [("ack", 1)]
        await holds.close(1)

    run_virtual(main())


def test_what_is_processed_is_told_together_and_what_fails_alone():
    async def main():
        receiver, holds = Receiver(), Holds(LEASE_S)
        held = [holds.add(receiver, message(n, offset=n)) for n in range(4)]
        receiver.errors = [
            None,
            RequestTimeoutError("no leader"),
        ]  # the first is for what goes back
        holds.end(held[0], Ending.AGAIN)
        holds.end_processed(held)
        await holds.settle()
        assert sorted(receiver.told, key=str) == [("ack", 1), ("together", 2, 3), (0, 0)]
        assert len(holds) == 0
        await holds.close(1)

    run_virtual(main())


def test_a_task_whose_handle_was_lost_does_not_run_twice_here():
    async def main():
        receiver, holds = Receiver(), Holds(LEASE_S)
        running = holds.add(receiver, message())
        receiver.errors = [ReceiptHandleError("prolonged, but nobody knows by which handle")]
        await asyncio.sleep(LEASE_S)
        assert holds.add(receiver, message(delivery=2)) is None
        await holds.acknowledge(running)
        assert receiver.told[-1] == ("ack", 2)
        await holds.close(1)

    run_virtual(main())


def test_a_task_that_was_done_when_its_handle_was_lost_is_acknowledged_when_it_comes_again():
    async def main():
        receiver, holds = Receiver(), Holds(LEASE_S)
        receiver.errors = [ReceiptHandleError("too late")]
        await holds.acknowledge(holds.add(receiver, message()))
        assert holds.add(receiver, message(delivery=2)) is None
        await holds.settle()
        assert receiver.told == [("ack", 2)]
        # It is done now: another one at this place would be another one.
        assert holds.add(receiver, message(delivery=3)) is not None
        await holds.close(1)

    run_virtual(main())


def test_what_was_given_back_is_delivered_again():
    async def main():
        receiver, holds = Receiver(), Holds(LEASE_S)
        holds.end(holds.add(receiver, message()), Ending.AGAIN)
        assert holds.add(receiver, message(delivery=2)) is not None
        await holds.close(1)
        assert sorted(receiver.told) == [(0, 1), (0, 2)]

    run_virtual(main())


def test_one_message_is_held_for_each_group_that_got_it():
    async def main():
        one, other, holds = Receiver("one"), Receiver("other"), Holds(LEASE_S)
        held = [holds.add(receiver, message()) for receiver in (one, other)]
        for each in held:
            await holds.acknowledge(each)
        assert one.told == other.told == [("ack", 1)]
        await holds.close(1)

    run_virtual(main())
