"""Trace a message from an HTTP request to its handler. Needs opentelemetry-sdk."""

from opentelemetry import trace
from opentelemetry.sdk.trace import TracerProvider
from opentelemetry.sdk.trace.export import SimpleSpanProcessor
from opentelemetry.sdk.trace.export.in_memory_span_exporter import InMemorySpanExporter

from dledger import ConsumeFrom, Message, Producer, PushConsumer, ReceivedMessage, opentelemetry

TOPIC = "example-traces"


def main() -> None:
    spans = InMemorySpanExporter()  # in production, export to a collector
    provider = TracerProvider()
    provider.add_span_processor(SimpleSpanProcessor(spans))
    opentelemetry.instrument(tracer_provider=provider)  # applies to all clients created later
    tracer = provider.get_tracer("example")

    with Producer("example") as producer, tracer.start_as_current_span("POST /orders"):
        producer.send(Message(TOPIC, b"two apples"))

    consumer = PushConsumer(
        "example-traces-reader", subscriptions={TOPIC: "*"}, consume_from=ConsumeFrom.EARLIEST
    )

    def handle(_message: ReceivedMessage) -> None:
        trace.get_current_span().set_attribute("apples", 2)
        consumer.stop()

    with consumer:
        consumer.run(handle)
    opentelemetry.uninstrument()
    found = sorted(spans.get_finished_spans(), key=lambda span: span.start_time or 0)
    print(*(span.name for span in found), sep=" > ")
    print("traces:", len({span.context.trace_id for span in found}))


if __name__ == "__main__":
    main()
