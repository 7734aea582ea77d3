"""Deduplication ids that applications choose.

`table` finds the ids of this broker group: in the log (`log_rows`), and in the state rows of older
releases (`index`). `peers` finds those of other broker groups. `admission` combines both into the
decision whether a message is new. The retries of one producer are recognized separately, by
`broker.append.deduplication`.
"""
