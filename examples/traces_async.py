"""Trace a message from an HTTP request to its handler, with asyncio. Needs opentelemetry-sdk."""

import asyncio

from opentelemetry.sdk.trace import TracerProvider
from opentelemetry.sdk.trace.export import SimpleSpanProcessor
from opentelemetry.sdk.trace.export.in_memory_span_exporter import InMemorySpanExporter

from dledger import AsyncProducer, AsyncPushConsumer, ConsumeFrom, Message, ReceivedMessage
from dledger.opentelemetry import OpenTelemetry

TOPIC = "example-traces-async"


async def main() -> None:
    spans = InMemorySpanExporter()  # in production, export to a collector
    provider = TracerProvider()
    provider.add_span_processor(SimpleSpanProcessor(spans))
    traces = OpenTelemetry(tracer_provider=provider)  # hooks for individual clients
    tracer = provider.get_tracer("example")

    async with AsyncProducer("example", hooks=[traces.sending]) as producer:
        with tracer.start_as_current_span("POST /orders"):
            await producer.send(Message(TOPIC, b"two apples"))

    consumer = AsyncPushConsumer(
        "example-traces-reader-async",
        subscriptions={TOPIC: "*"},
        consume_from=ConsumeFrom.EARLIEST,
        hooks=[traces.handling],
    )

    async def handle(_message: ReceivedMessage) -> None:
        consumer.stop()

    async with consumer:
        await consumer.run(handle)
    found = sorted(spans.get_finished_spans(), key=lambda span: span.start_time or 0)
    print(*(span.name for span in found), sep=" > ")
    print("traces:", len({span.context.trace_id for span in found}))


if __name__ == "__main__":
    asyncio.run(main())
