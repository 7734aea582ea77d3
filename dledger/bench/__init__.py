"""Workloads for `dledger bench`, which measure a cluster through the public client.

`send` and `consume` contain the workloads, `load` their parameters and `statistics` their results.
"""

from dledger.bench.consume import end_to_end, fan_out, read_backlog, read_raw
from dledger.bench.load import Load
from dledger.bench.send import prepare, send, send_batches, send_paced, send_sequentially
from dledger.bench.statistics import Figures

__all__ = [
    "Figures",
    "Load",
    "end_to_end",
    "fan_out",
    "prepare",
    "read_backlog",
    "read_raw",
    "send",
    "send_batches",
    "send_paced",
    "send_sequentially",
]
