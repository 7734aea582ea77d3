"""From an HTTP request through the outbox and a pipeline stage to a consumer, once each.

    pip install "dledger-mq[sqlalchemy]"
    python examples/outbox/shop.py

The program starts its own cluster and database. In production, the web server, the relay and each
consumer are processes of their own.
"""

import json
import tempfile
import threading
import urllib.request
from concurrent.futures import ThreadPoolExecutor
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

import sqlalchemy as sa

from dledger import Message, PushConsumer, ReceivedMessage
from dledger.outbox import Relay
from dledger.outbox.sqlalchemy import Outbox
from dledger.testing import LocalCluster

metadata = sa.MetaData()
outbox = Outbox(metadata)
orders = sa.Table(
    "orders",
    metadata,
    sa.Column("number", sa.Integer, primary_key=True),
    sa.Column("item", sa.Text),
)


def web_server(engine: sa.Engine) -> ThreadingHTTPServer:
    class Orders(BaseHTTPRequestHandler):
        def do_POST(self) -> None:
            body = self.rfile.read(int(self.headers["Content-Length"]))
            try:
                with engine.begin() as connection:  # the order and its message, or neither
                    connection.execute(outbox.insert(Message("orders", body), shard_key="shop"))
                    connection.execute(orders.insert().values(json.loads(body)))
                self.send_response_only(201)
            except sa.exc.IntegrityError:  # the customer clicked twice
                self.send_response_only(200)
            self.end_headers()

    return ThreadingHTTPServer(("127.0.0.1", 0), Orders)


def bill(billing: PushConsumer, message: ReceivedMessage) -> None:
    order = json.loads(message.body)
    invoice = Message("invoices", f"invoice {order['number']} for {order['item']}".encode())
    billing.ack_and_send(message, invoice, shard_key="shop")


def main() -> None:
    with tempfile.TemporaryDirectory() as directory, LocalCluster() as cluster:
        engine = sa.create_engine(f"sqlite:///{directory}/shop.sqlite")
        metadata.create_all(engine)
        cluster.create_topic("orders")
        cluster.create_topic("invoices")
        place = {"nameserver": cluster.nameserver}
        reading = {"consume_from": "earliest", **place}
        with (
            ThreadPoolExecutor() as pool,
            web_server(engine) as server,
            Relay(outbox.store(engine), **place) as relay,
            PushConsumer("billing", subscriptions={"orders": "*"}, **reading) as billing,
            PushConsumer("mail", subscriptions={"invoices": "*"}, **reading) as mail,
        ):
            threading.Thread(target=server.serve_forever, daemon=True).start()
            pool.submit(relay.run)
            pool.submit(billing.run, lambda message: bill(billing, message))

            url = f"http://127.0.0.1:{server.server_port}/orders"
            direct = urllib.request.build_opener(urllib.request.ProxyHandler({}))
            for number, item in ((1, "apples"), (1, "apples"), (2, "pears"), (3, "plums")):
                body = json.dumps({"number": number, "item": item}).encode()
                with direct.open(url, body) as response:
                    print(f"POST order {number}: {response.status}")
                if number == 2:
                    cluster.kill_leader()
                    print("the broker group's leader was killed")

            for message in mail.messages(idle_timeout_s=60):
                print(message.body.decode())
                if message.body.endswith(b"plums"):
                    break
            server.shutdown()
        engine.dispose()


if __name__ == "__main__":
    main()
