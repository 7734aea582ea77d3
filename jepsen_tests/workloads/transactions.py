"""Transaction workload (W4): transactions resolved by the producer or by a check-back."""

from __future__ import annotations

import asyncio
import random

from dledger.client.config import ProducerConfig
from dledger.client.producer.transactions import AsyncTransactionProducer, TransactionState
from dledger.client.results import SendResult
from dledger.errors import DLedgerError
from dledger.message import Message, ReceivedMessage
from jepsen_tests.history import CheckBack, Half, Resolve, Value
from jepsen_tests.hosts.shell import HarnessError
from jepsen_tests.workloads.bodies import body_of, value_of
from jepsen_tests.workloads.log_client import session_config
from jepsen_tests.workloads.pacing import Pacer
from jepsen_tests.workloads.plan import WorkerPlan
from jepsen_tests.workloads.recorder import Process, Recorder, describe_error, now_ns, status_of

_GROUP = "jepsen-transactions"
_COMMITTED, _ROLLED_BACK = 0.60, 0.25
_UNKNOWN_SHARE = 0.3
_CONTRADICTS = 0.05
_PROCESSES = 20
_BACKOFF_S = 0.02
_SETTLE_S = 60.0
_QUIET_S = 5.0
_PAUSE_S = 0.1


async def run_transact(plan: WorkerPlan, recorder: Recorder, stopping: asyncio.Event) -> None:
    """Run until `stopping` is set, then until every transaction is resolved.

    Raises:
        HarnessError: The broker's check-backs did not complete in time.
    """
    transactions = _LocalTransactions(plan, recorder)
    config = ProducerConfig(
        attempt_timeout_s=plan.timeout_s,
        send_timeout_s=2 * plan.timeout_s,
        retry_unknown=False,
        session=session_config(plan),
    )
    async with AsyncTransactionProducer(
        _GROUP, checker=transactions.check, nameserver=plan.nameserver, config=config
    ) as producer:
        async with asyncio.TaskGroup() as tasks:
            for number in range(_PROCESSES):
                rng = random.Random(f"{plan.seed}-transact-{number}")
                pacer = Pacer(plan.rate / _PROCESSES, rng, stopping)
                tasks.create_task(transactions.work(producer, rng, pacer))
        await transactions.settle(producer)


class _LocalTransactions:
    """The producer side of all transactions. Each outcome is derived from the value."""

    def __init__(self, plan: WorkerPlan, recorder: Recorder) -> None:
        self._plan = plan
        self._recorder = recorder
        self._awaiting_check_back: dict[Value, SendResult] = {}  # no decision sent
        self._unsettled: dict[Value, SendResult] = {}  # the decision is indeterminate
        self._checked: set[Value] = set()
        self._checked_at = 0.0
        self._checker = Process(recorder)

    def fate(self, value: Value) -> tuple[TransactionState, bool]:
        """Return a transaction's outcome, and whether it is withheld until a check-back."""
        rng = random.Random(f"{self._plan.seed}-{value}")
        kind = rng.random()
        awaits_check_back = kind >= _COMMITTED + _ROLLED_BACK
        commits = rng.random() < 0.5 if awaits_check_back else kind < _COMMITTED
        return (
            TransactionState.COMMIT if commits else TransactionState.ROLLBACK
        ), awaits_check_back

    async def work(
        self, producer: AsyncTransactionProducer, rng: random.Random, pacer: Pacer
    ) -> None:
        """Run transactions sequentially, as one process."""
        process = Process(self._recorder)
        while await pacer.wait_next():
            if not await self._one(producer, rng, process):
                await pacer.back_off(_BACKOFF_S)

    async def _one(
        self, producer: AsyncTransactionProducer, rng: random.Random, process: Process
    ) -> bool:
        value = process.new_value()
        record = Half(
            process=process.number,
            topic=self._plan.topic,
            value=value,
            inv=now_ns(),
            ret=0,
            status="ok",
        )
        message = Message(self._plan.topic, body_of(value, self._plan.body_bytes))
        try:
            half = await producer.prepare(message)
        except DLedgerError as error:
            record.status, record.error = status_of(error), describe_error(error)
        record.ret = now_ns()
        self._recorder.note("half", record.status, record)
        if record.status == "info":
            process.crashed()
        if record.status != "ok":
            return False
        state, awaits_check_back = self.fate(value)
        if awaits_check_back:
            self._awaiting_check_back[value] = half
            return True
        await self._finish(producer, process, value, half, state)
        if value not in self._unsettled and rng.random() < _CONTRADICTS:
            # Send the opposite decision. The checker verifies that it is rejected.
            other = {TransactionState.COMMIT, TransactionState.ROLLBACK} - {state}
            await self._finish(producer, process, value, half, other.pop())
            self._unsettled.pop(value, None)
        return value not in self._unsettled

    async def _finish(
        self,
        producer: AsyncTransactionProducer,
        process: Process,
        value: Value,
        half: SendResult,
        state: TransactionState,
    ) -> None:
        inv = now_ns()
        result = await producer.finish(half, state)
        if result.is_ended:
            self._unsettled.pop(value, None)
        else:
            self._unsettled[value] = half
        self._record_resolution(process, value, state, inv, is_ended=result.is_ended)

    def _record_resolution(
        self,
        process: Process,
        value: Value,
        state: TransactionState,
        inv: int,
        *,
        is_ended: bool,
        is_check_back: bool = False,
    ) -> None:
        record = Resolve(
            process=process.number,
            value=value,
            decision="commit" if state is TransactionState.COMMIT else "rollback",
            inv=inv,
            ret=now_ns(),
            status="ok" if is_ended else "info",
            check_back=is_check_back,
        )
        self._recorder.note("answer" if is_check_back else "end", record.status, record)
        if record.status == "info":
            process.crashed()

    async def check(self, message: ReceivedMessage) -> TransactionState:
        """Respond to a check-back; the first response is sometimes UNKNOWN."""
        value = value_of(message.body)
        now = now_ns()
        self._checked_at = asyncio.get_running_loop().time()
        self._recorder.event(CheckBack(process=self._checker.number, value=value, t=now))
        self._recorder.counts["asked-ok"] += 1
        state, _ = self.fate(value)
        hesitates = random.Random(f"{self._plan.seed}-{value}-hesitates").random() < _UNKNOWN_SHARE
        if hesitates and value not in self._checked:
            self._checked.add(value)
            return TransactionState.UNKNOWN
        self._checked.add(value)
        # Indeterminate: check-back responses are one-way. The broker retries if one is lost.
        self._record_resolution(
            self._checker, value, state, now, is_ended=False, is_check_back=True
        )
        return state

    async def settle(self, producer: AsyncTransactionProducer) -> None:
        """Wait for all outstanding check-backs, then resend every unconfirmed decision."""
        loop = asyncio.get_running_loop()
        deadline = loop.time() + _SETTLE_S
        while True:
            now = loop.time()
            never = self._awaiting_check_back.keys() - self._checked
            if not never and now - self._checked_at >= _QUIET_S:
                break
            if now >= deadline:
                description = (
                    f"{len(never)} never got a check-back"
                    if never
                    else ("check-backs keep arriving")
                )
                raise HarnessError(
                    f"of {len(self._awaiting_check_back)} transactions left unresolved, "
                    f"{description}"
                )
            await asyncio.sleep(_PAUSE_S)
        process = Process(self._recorder)
        for value, half in {**self._awaiting_check_back, **self._unsettled}.items():
            await self._finish(producer, process, value, half, self.fate(value)[0])
