"""Handlers that store produced messages: sends, replies and consumer send-backs.

`broker.append.validation` validates messages and enforces size limits
(`broker.grpc.message_validation` for gRPC). `broker.append.deduplication` recognises a retried send
by producer ID and sequence number, or by message ID if the producer uses no sequence numbers, so
that the message is stored only once.
"""
