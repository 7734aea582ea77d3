"""Deduplication ids that applications choose.

`table` finds the ids of this broker group: in the log (`log_rows`), and in the state rows of older
releases (`index`). `search` finds those of the `peers`, of which `homes` rules most out.
`admission` combines both into the decision whether a message is new. The retries of one producer
are recognized separately, by `broker.append.deduplication`.
"""
