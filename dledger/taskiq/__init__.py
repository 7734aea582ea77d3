"""A Taskiq broker backed by dledger. Install `dledger-mq[taskiq]`.

    from dledger.taskiq import DLedgerBroker

    broker = DLedgerBroker("127.0.0.1:9876")

    @broker.task(retry_on_error=True)
    async def resize(name: str) -> None: ...

    await resize.kicker().with_labels(delay=3600).kiq("cat.png")  # waits in the broker

A worker renews its lease on a task for as long as the task runs. If the worker dies, the lease
expires and another worker receives the task. Confirmed sends and acknowledgements are on the disks
of a majority of replicas.
"""

from dledger.taskiq.broker import DEFAULT_PRIORITY_MAX, PREFETCH_MAX, DLedgerBroker
from dledger.taskiq.scheduler import DLedgerScheduler

__all__ = ["DEFAULT_PRIORITY_MAX", "PREFETCH_MAX", "DLedgerBroker", "DLedgerScheduler"]
