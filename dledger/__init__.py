"""A message queue with Apache RocketMQ's model and wire protocol on a Raft-replicated log.

This module exports the public API. Names are imported on first use, so that a server that imports
`dledger.message`, for example, does not load the clients.
"""

lazy from dledger import errors
lazy from dledger.client.admin.client import AsyncAdmin
lazy from dledger.client.admin.dead_letters import ReplayTarget
lazy from dledger.client.application.async_application import AsyncApplication
lazy from dledger.client.config import (
    AdminConfig,
    ProducerConfig,
    PullConsumerConfig,
    PushConsumerConfig,
    SessionConfig,
    SimpleConsumerConfig,
)
lazy from dledger.client.consumer.filters import Sql
lazy from dledger.client.consumer.lite_consumer import AsyncLiteConsumer
lazy from dledger.client.consumer.pull_consumer import AsyncPullConsumer
lazy from dledger.client.consumer.push_consumer import AsyncPushConsumer
lazy from dledger.client.consumer.simple_consumer import AsyncSimpleConsumer
lazy from dledger.client.hooks import Incoming, Outgoing
lazy from dledger.client.producer.producer import AsyncProducer
lazy from dledger.client.producer.transactions import (
    AsyncTransactionProducer,
    TransactionResult,
    TransactionState,
)
lazy from dledger.client.results import (
    ProducerStatistics,
    QueueBounds,
    QueueProgress,
    SendResult,
    TopicDescription,
)
lazy from dledger.client.sync.admin import Admin
lazy from dledger.client.sync.application import Application
lazy from dledger.client.sync.lite_consumer import LiteConsumer
lazy from dledger.client.sync.producer import Producer
lazy from dledger.client.sync.pull_consumer import PullConsumer
lazy from dledger.client.sync.push_consumer import PushConsumer
lazy from dledger.client.sync.simple_consumer import SimpleConsumer
lazy from dledger.client.sync.transactions import TransactionProducer
lazy from dledger.errors import DLedgerError
lazy from dledger.message import Message, ReceivedMessage
lazy from dledger.model import (
    ConsumeFrom,
    GroupConfig,
    MessageModel,
    MessageQueue,
    SendStatus,
    TopicConfig,
)
lazy from dledger.tls.config import TlsConfig

__all__ = [
    "Admin",
    "AdminConfig",
    "Application",
    "AsyncAdmin",
    "AsyncApplication",
    "AsyncLiteConsumer",
    "AsyncProducer",
    "AsyncPullConsumer",
    "AsyncPushConsumer",
    "AsyncSimpleConsumer",
    "AsyncTransactionProducer",
    "ConsumeFrom",
    "DLedgerError",
    "GroupConfig",
    "Incoming",
    "LiteConsumer",
    "Message",
    "MessageModel",
    "MessageQueue",
    "Outgoing",
    "Producer",
    "ProducerConfig",
    "ProducerStatistics",
    "PullConsumer",
    "PullConsumerConfig",
    "PushConsumer",
    "PushConsumerConfig",
    "QueueBounds",
    "QueueProgress",
    "ReceivedMessage",
    "ReplayTarget",
    "SendResult",
    "SendStatus",
    "SessionConfig",
    "SimpleConsumer",
    "SimpleConsumerConfig",
    "Sql",
    "TlsConfig",
    "TopicConfig",
    "TopicDescription",
    "TransactionProducer",
    "TransactionResult",
    "TransactionState",
    "errors",
]
