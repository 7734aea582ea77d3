"""Deduplication ids that applications choose.

`table` finds the ids of this broker group, through `index`. `peers` finds those of other broker
groups. `admission` combines both into the decision whether a message is new. The retries of one
producer are recognized separately, by `broker.append.deduplication`.
"""
