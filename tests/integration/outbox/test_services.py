"""A FastAPI and a Django service that book each other's orders, on PostgreSQL behind PgBouncer.

Requests are declined, transactions deadlock, and each service is deployed twice under load: once
with SIGTERM and once with SIGKILL. `pytest -s` prints the figures.
"""

import contextlib
import itertools
import json
import os
import signal
import socket as sockets
import subprocess
import sys
import threading
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from http.client import HTTPConnection, HTTPException
from pathlib import Path

import pytest
import sqlalchemy as sa

from tests.support.databases import database_server
from tests.support.stored import bodies_in
from tests.support.waiting import DEADLINE_S, wait_until

pytestmark = pytest.mark.slow

ORDERS_PER_PHASE = 60
SCHEMA = """
ALTER DATABASE postgres SET deadlock_timeout = '10ms';
CREATE TABLE orders (number int PRIMARY KEY);
CREATE TABLE effects (number int);
CREATE FUNCTION book(int) RETURNS void LANGUAGE sql AS 'INSERT INTO effects VALUES ($1)';
CREATE FUNCTION place(int) RETURNS bool LANGUAGE sql
    AS 'INSERT INTO orders VALUES ($1) ON CONFLICT DO NOTHING RETURNING true';
-- Every fourth call takes two locks in a random order.
CREATE FUNCTION contend() RETURNS void LANGUAGE sql AS '
    WITH choice AS (SELECT CAST(random() < 0.5 AS int) AS first WHERE random() < 0.25)
    SELECT pg_advisory_xact_lock(first), pg_sleep(0.02), pg_advisory_xact_lock(1 - first)
    FROM choice';
"""


class Service:
    """The replicas of a service, of which the newest gets the requests."""

    def __init__(self, name, database, folder, nameserver):
        self.name, self._folder = name, folder
        self._program = Path(__file__).with_name("services") / f"{name}_shop.py"
        self._database, self._nameserver = database, nameserver
        self._replicas, self._socket = [], None

    def deploy(self, stop_signal=None):
        socket = self._folder / f"{self.name}-{len(self._replicas)}"
        with socket.with_suffix(".log").open("w") as log:
            command = [sys.executable, self._program, socket, self._database]
            environment = os.environ | {"DLEDGER_NAMESERVER": self._nameserver}
            self._replicas.append(new := subprocess.Popen(command, env=environment, stderr=log))
        wait_until(lambda: socket.exists() or new.poll() is not None)
        assert new.poll() is None, socket.with_suffix(".log").read_text()
        self._socket = str(socket)
        if stop_signal:
            self._replicas[-2].send_signal(stop_signal)
            self._replicas[-2].wait(DEADLINE_S)

    def put(self, number, is_declined):
        """Return the status of a request, or 0 if its connection has failed."""
        query, client = "?decline=1" if is_declined else "", HTTPConnection("shop")
        with (
            sockets.socket(sockets.AF_UNIX) as client.sock,
            contextlib.suppress(OSError, HTTPException),
        ):
            client.sock.settimeout(DEADLINE_S)
            client.sock.connect(self._socket)
            client.request("PUT", f"/orders/{number}{query}")
            with client.getresponse() as response:
                response.read()
                return response.status
        return 0

    def close(self):
        for replica in self._replicas:
            replica.kill()
            replica.wait()


def test_every_order_has_one_message_and_one_effect(cluster, tmp_path):
    numbers, statuses, accepted, is_over = itertools.count(), [], [], threading.Event()

    def buy(service):
        while not is_over.wait(0.05):
            number, status = next(numbers), 0
            while status in (0, 500) and not is_over.is_set():
                statuses.append(status := service.put(number, is_declined=number % 7 == 0))
            if status == 200:
                accepted.append(number)

    def column(sql):
        with engine.connect() as connection:
            return sorted(connection.exec_driver_sql(sql).scalars())

    def deadlocks():
        return Path(pooler.server.directory, "log").read_text().count("deadlock detected")

    def wait_for_load():
        orders, earlier = len(accepted) + ORDERS_PER_PHASE, deadlocks()
        wait_until(lambda: len(accepted) >= orders and deadlocks() > earlier)

    def is_settled():
        rows = column("SELECT id FROM fastapi_outbox UNION ALL SELECT id FROM dledger_outbox")
        return not rows and not column("TABLE orders EXCEPT TABLE effects")

    with database_server("pgbouncer") as pooler, contextlib.ExitStack() as stack:
        engine = sa.create_engine(pooler.server.url, poolclass=sa.NullPool)
        with engine.begin() as connection:
            connection.exec_driver_sql(SCHEMA)
        services = []
        databases = {"fastapi": pooler.url, "django": json.dumps(pooler.django_settings)}
        for name, database in databases.items():
            cluster.create_topic(name, queue_count=4)
            services.append(Service(name, database, tmp_path, cluster.nameserver))
            stack.callback(services[-1].close)
        with ThreadPoolExecutor(8) as pool:
            list(pool.map(Service.deploy, services))
            buyers = [pool.submit(buy, service) for service in services * 3]
            try:
                for stop_signal in (signal.SIGKILL, signal.SIGTERM):
                    wait_for_load()
                    list(pool.map(Service.deploy, services, [stop_signal] * 2))
                wait_for_load()
            finally:
                is_over.set()
            for buyer in buyers:
                buyer.result()
        wait_until(is_settled, "every order is sent and booked")
        orders, effects = column("TABLE orders"), column("TABLE effects")
        print(f"orders={len(orders)} deadlocks={deadlocks()} statuses={Counter(statuses)}")

    messages = sorted(int(body) for name in databases for body in bodies_in(cluster, name))
    assert orders == messages == effects
    assert set(accepted) <= set(orders)
    assert 402 in statuses and all(number % 7 for number in orders)
