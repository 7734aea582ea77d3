"""Names of the cases and metrics, shared by the measurements and the tables."""

LIMIT = "limit"  # the peer name of the limit program

ONE_BY_ONE = "publish, one after the other, 1 KiB"
AFTER_LOAD = f"{ONE_BY_ONE}, right after a load"
END_TO_END = "end to end at 1,000/s, 1 KiB"
SERVERS_TIME = "servers' processor time, µs a message"
CLIENT_TIME = "client's processor time, µs a message"

# (case name, metric)
Row = tuple[str, str]
SMALL: Row = ("publish, window 1,000, 128 B", "messages_per_s")
LARGE: Row = ("publish, window 1,000, 1 KiB", "messages_per_s")
UNBATCHED: Row = ("publish, one message a request, window 1,000, 1 KiB", "messages_per_s")
JAVA: Row = ("publish, Apache's Java client, 64 threads, 1 KiB", "messages_per_s")
CONSUME_SINGLY: Row = ("consume a backlog, 1 KiB, each acknowledged", "messages_per_s")
CONSUME_BATCHES: Row = ("consume a backlog, 1 KiB, acknowledged per 100", "messages_per_s")
PREFETCHING: Row = ("work queue, 1 KiB, one consumer with prefetch 256", "messages_per_s")
ONE_AT_A_TIME: Row = ("work queue, 1 KiB, 32 workers, one message at a time", "messages_per_s")
FAILOVER: Row = ("kill -9 of the leader to the next acknowledgement", "s")
IDLE: Row = ("memory of a node, idle", "MB")
PEAK: Row = ("memory of a node, peak", "MB")
