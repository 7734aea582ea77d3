"""Interoperability tests of RocketMQ's unmodified official clients against dledger.

Run them with `make interop`. They are not part of the product. They need a JDK, Maven, Go and Node
(see docs/rocketmq.md for versions) and download the clients from their registries.
"""
