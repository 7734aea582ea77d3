"""An outbox table with a topic, for tests."""

import contextlib
import itertools
import time
from concurrent.futures import ThreadPoolExecutor

import sqlalchemy as sa

from dledger import Message
from dledger.outbox import Relay
from dledger.outbox.rows import Failure, new_row
from dledger.outbox.sqlalchemy import Outbox
from tests.support.stored import bodies_in

NUMBERS = itertools.count()


def in_ms(seconds=0):
    return int((time.time() + seconds) * 1000)


class Shop:
    """An outbox table, and a topic of the same name if there is a cluster."""

    def __init__(self, url, cluster=None, *, is_migrated=True):
        self.cluster = cluster
        self.url = url
        self.topic = f"outbox_{next(NUMBERS)}"
        self.engine = sa.create_engine(url)
        self.outbox = Outbox(sa.MetaData(), self.topic)
        self.table = self.outbox.table
        with self.engine.begin() as connection:
            if is_migrated:
                self.table.create(connection)
            else:
                connection.execute(sa.schema.CreateTable(self.table))
        self.store = self.outbox.store(self.engine)
        if cluster is not None:
            cluster.create_topic(self.topic, queue_count=4)

    def insert(self, body, **options):
        return self.outbox.insert(Message(self.topic, body), **options)

    def commit(self, *statements):
        with self.engine.begin() as connection:
            for statement in statements:
                connection.execute(statement)

    def fill(self, keys, topic=None, body=b"x", **columns):
        """Insert a row for each key, quickly."""
        message = Message(topic or self.topic, body)
        rows = {key: new_row(message, shard_key=key) | columns for key in set(keys)}
        with self.engine.begin() as connection:
            connection.execute(self.table.insert(), [rows[key] for key in keys])

    def claim(self, count=500, ahead_s=0):
        return self.store.claim(count, in_ms(ahead_s), in_ms(ahead_s + 60))

    def fail(self, ids, error="no leader"):
        until_ms = in_ms(300)
        self.store.finish([], [Failure(row_id, error, until_ms) for row_id in ids], [])

    def relay(self, store=None, **options):
        place = {"nameserver": self.cluster.nameserver}
        return Relay(store or self.store, **place, **{"poll_s": 0.01, **options})

    @contextlib.contextmanager
    def relaying(self, count=1, **options):
        with ThreadPoolExecutor(count) as pool, contextlib.ExitStack() as stack:
            relays = [stack.enter_context(self.relay(**options)) for _ in range(count)]
            running = [pool.submit(relay.run) for relay in relays]
            try:
                yield
            finally:
                for relay in relays:
                    relay.stop()
            for each in running:
                each.result()

    def rows(self, **equal):
        with self.engine.connect() as connection:
            return connection.execute(self.table.select().filter_by(**equal).order_by("id")).all()

    def bodies(self):
        return bodies_in(self.cluster, self.topic)
