"""Check that one trace covers an HTTP request, a send, a redelivery and a Java service.

    python -m interop.traces.run

The Java service uses the OpenTelemetry agent and runs once per protocol. Needs a JDK and Maven.
Exit codes: 0 if all spans belong to one trace, 1 otherwise.
"""

from __future__ import annotations

import re
import subprocess
import sys
import threading
import urllib.request
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path

from opentelemetry.sdk.trace import ReadableSpan, TracerProvider
from opentelemetry.sdk.trace.export import SimpleSpanProcessor
from opentelemetry.sdk.trace.export.in_memory_span_exporter import InMemorySpanExporter
from opentelemetry.trace import SpanKind, Tracer, format_trace_id

from dledger import Message, Producer, PushConsumer, ReceivedMessage, opentelemetry
from dledger.testing import LocalCluster

HERE = Path(__file__).resolve().parent
BUILT = HERE / "target"
LIMIT_S = 240.0
# Span format of the agent's logging exporter: 'name' : trace span KIND
SPAN = re.compile(r"'([^']+)' : ([0-9a-f]{32}) [0-9a-f]{16} ([A-Z]+)")


def order_over_http(tracer: Tracer, producer: Producer) -> None:
    """Make one request to a small HTTP service whose handler sends a message."""

    class Orders(BaseHTTPRequestHandler):
        def do_POST(self) -> None:
            with tracer.start_as_current_span("POST /orders", kind=SpanKind.SERVER):
                producer.send(Message("orders", b"two apples"))
            self.send_response(204)
            self.end_headers()

        def log_message(self, *_: object) -> None:
            """Suppress request logging."""

    with HTTPServer(("127.0.0.1", 0), Orders) as server:
        answering = threading.Thread(target=server.handle_request)
        answering.start()
        address = f"http://127.0.0.1:{server.server_port}/orders"
        urllib.request.urlopen(address, data=b"").close()
        answering.join()


def relay_in_java(protocol: str, address: str) -> list[tuple[str, str, str]]:
    """Run the Java service for one message, and return each span's name, trace id and kind."""
    command = [
        *("java", f"-javaagent:{BUILT}/agent.jar", "-Xmx256m", "-XX:TieredStopAtLevel=1"),
        *("-Dotel.traces.exporter=logging", "-Dotel.metrics.exporter=none"),
        *("-Dotel.logs.exporter=none", "-cp", f"{BUILT}/traces.jar:{BUILT}/lib/*"),
        *("interop.Relay", protocol, address, "bills", "mails"),
    ]
    done = subprocess.run(command, capture_output=True, text=True, timeout=LIMIT_S, check=True)
    return SPAN.findall(done.stdout + done.stderr)


def run(protocol: str) -> bool:
    """Run all services, print their spans, and return whether they form one trace."""
    exporter, provider = InMemorySpanExporter(), TracerProvider()
    provider.add_span_processor(SimpleSpanProcessor(exporter))
    opentelemetry.instrument(tracer_provider=provider)
    with LocalCluster(replicas=1) as cluster:
        for topic in ("orders", "bills", "mails"):
            cluster.create_topic(topic, queue_count=1)

        def consume(topic: str) -> PushConsumer:
            return PushConsumer(
                f"of-{topic}",
                subscriptions={topic: "*"},
                nameserver=cluster.nameserver,
                consume_from="earliest",
            )

        with Producer("shop", nameserver=cluster.nameserver) as producer:
            order_over_http(provider.get_tracer("shop"), producer)
            with consume("orders") as consumer:

                def bill(message: ReceivedMessage) -> None:
                    if not message.reconsume_times:
                        message.nack(delay=0.5, reason="no paper")
                        return
                    producer.send(Message("bills", b"for two apples"))
                    consumer.stop()

                consumer.run(bill)
        address = cluster.grpc if protocol == "grpc" else cluster.nameserver
        theirs = relay_in_java(protocol, address)
        with consume("mails") as consumer:
            consumer.run(lambda _: consumer.stop())
    return show(exporter.get_finished_spans(), theirs)


def show(ours: tuple[ReadableSpan, ...], theirs: list[tuple[str, str, str]]) -> bool:
    """Print the spans and return whether the Python and Java spans form one trace."""
    found = [
        (span.name, format_trace_id(span.context.trace_id), span.kind.name)
        for span in sorted(ours, key=lambda span: span.start_time or 0)
    ]
    for language, spans in (("Python", found), ("Java", theirs)):
        for name, trace, kind in spans:
            print(f"  {trace[:8]}  {language:6}  {kind:8}  {name}")
    return bool(theirs) and len({trace for _, trace, _ in found + theirs}) == 1


def main() -> int:
    """Build the Java service and run the check with both protocols."""
    subprocess.run(["mvn", "-q", "-B", "package"], cwd=HERE, check=True)
    results = []
    for protocol in ("remoting", "grpc"):
        print(protocol)
        results.append(run(protocol))
    print("one trace each" if all(results) else "NOT one trace")
    return 0 if all(results) else 1


if __name__ == "__main__":
    sys.exit(main())
