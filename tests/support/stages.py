"""A stage of a pipeline, for tests of ack-and-send in a cluster with two broker groups."""

import dataclasses
import itertools
import math
from contextlib import contextmanager
from unittest import mock

from dledger import (
    Admin,
    Message,
    MessageQueue,
    Producer,
    PushConsumer,
    PushConsumerConfig,
    SessionConfig,
    SimpleConsumer,
)
from dledger.client.cluster.session import ClientSession
from dledger.client.consumer import ack_and_send
from dledger.client.consumer.busy_topics import BusyTopics
from dledger.codes import RequestCode
from tests.support.stored import bodies_in

NUMBERS = itertools.count()
NEVER_COMMITS = PushConsumerConfig(
    commit_interval_s=3600, drain_timeout_s=0.1, redelivery_min_s=0.05
)


class Stage:
    """A topic with inputs in broker-a, a consumer group, and the topics for its outputs."""

    def __init__(self, cluster):
        self.cluster = cluster
        self.name = f"stage-{next(NUMBERS)}"
        self.near, self.second, self.far = (f"{self.name}-{end}" for end in ("a", "b", "far"))
        self.place = {"nameserver": cluster.nameserver}
        self.queue = MessageQueue(self.name, "broker-a", 0)
        for topic in (self.name, self.near, self.second):
            cluster.create_topic(topic, queue_count=1, groups=["broker-a"])
        cluster.create_topic(self.far, queue_count=1, groups=["broker-b"])

    def put(self, *bodies):
        with Producer(**self.place) as producer:
            producer.send_batch([Message(self.name, body) for body in bodies])

    def simple(self, **more):
        return SimpleConsumer(self.name, subscriptions={self.name: "*"}, **self.place, **more)

    def push(self, kind=PushConsumer, **more):
        more = {"consume_from": "earliest", "config": NEVER_COMMITS, **self.place, **more}
        return kind(self.name, subscriptions={self.name: "*"}, **more)

    def base(self):
        """Return the first offset of the input queue. It is 0 until a forced switch."""
        with Admin(**self.place) as admin:
            return next(
                each.offset_min for each in admin.bounds(self.name) if each.queue == self.queue
            )

    def committed(self):
        with Admin(**self.place) as admin:
            found = admin.consumer_progress(self.name, self.name)
        return next(each.consumer_offset for each in found if each.queue == self.queue)

    def member(self, client_id, kind=PushConsumer, **more):
        """Return a push consumer. The member with the lowest id gets the only queue."""
        return self.push(kind, config=configured(client_id=client_id), **more)

    def limit(self, topic, messages_max):
        with Admin(**self.place) as admin:
            admin.retention().set(topic, backlog_messages_max=messages_max)

    def fill(self, topic):
        """Make a topic reject further messages, until its `limit` is raised."""
        self.limit(topic, 1)
        with Producer(**self.place) as producer:
            producer.send(Message(topic, b"filler"))

    def outputs(self, topic):
        return [body for body in bodies_in(self.cluster, topic) if body != b"filler"]

    def rewind(self):
        with Admin(**self.place) as admin:
            admin.reset_offsets(self.name, self.name, "earliest")


def configured(**session):
    """Return the configuration of a stage's push consumers, with other session settings."""
    return dataclasses.replace(NEVER_COMMITS, session=SessionConfig(**session))


@contextmanager
def brief_waits(wait_s=0.3):
    """Make an ack-and-send give up on a refusal after `wait_s`.

    A short operation timeout would also end requests that a busy machine delays.
    """
    call_leader = ClientSession.call_leader

    def call(session, name, code, *arguments, patience_s=math.inf, **options):
        if code in (RequestCode.ACK_AND_SEND, RequestCode.ACK_AND_FORWARD):
            patience_s = min(patience_s, wait_s)
        return call_leader(session, name, code, *arguments, patience_s=patience_s, **options)

    with (
        mock.patch.object(ClientSession, "call_leader", call),
        mock.patch.object(ack_and_send, "BusyTopics", lambda _: BusyTopics(wait_s)),
    ):
        yield
