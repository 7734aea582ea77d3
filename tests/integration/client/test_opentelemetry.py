"""Tests for the client's OpenTelemetry spans and metrics, as exported by the SDK."""

import asyncio
import subprocess
import sys
import tomllib
from contextlib import nullcontext
from pathlib import Path

import pytest
from opentelemetry import baggage, context
from opentelemetry.sdk.metrics import MeterProvider
from opentelemetry.sdk.metrics.export import InMemoryMetricReader
from opentelemetry.sdk.trace import TracerProvider
from opentelemetry.sdk.trace.export import SimpleSpanProcessor
from opentelemetry.sdk.trace.export.in_memory_span_exporter import InMemorySpanExporter
from opentelemetry.trace import SpanKind, format_trace_id

from dledger import AsyncProducer, Message, Producer
from dledger import opentelemetry as ours
from dledger.client.hooks import EVERYWHERE, Incoming, Outgoing
from tests.support.consuming import consumer, running, sync_consumer
from tests.support.fake_cluster import FakeCluster

AGENT = "00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01"


class Spans:
    """A tracer provider that collects finished spans in memory."""

    def __init__(self):
        self.exporter = InMemorySpanExporter()
        self.provider = TracerProvider()
        self.provider.add_span_processor(SimpleSpanProcessor(self.exporter))
        self.tracer = self.provider.get_tracer("test")
        self.hooks = ours.OpenTelemetry(tracer_provider=self.provider)

    def ended(self):
        return sorted(self.exporter.get_finished_spans(), key=lambda span: span.start_time)

    def find(self, name):
        return [span for span in self.ended() if span.name == name]


@pytest.fixture
def spans():
    return Spans()


@pytest.mark.parametrize("kind", ["threads", "asyncio"])
def test_one_trace_covers_the_request_the_send_and_the_redelivery(spans, kind):
    """An HTTP handler sends a message, and the first attempt to process the message fails."""
    attempts = []

    def handle(message):
        attempts.append(message.reconsume_times)
        with spans.tracer.start_as_current_span("charge"):
            if len(attempts) == 1:
                raise ValueError("no connection to the bank")
        reader.stop()

    def in_threads():
        nonlocal reader
        with running(0) as cluster:
            cluster.create_topic("t", 1)
            cluster.group.create_topic("%RETRY%cg", 1)
            with (
                Producer(nameserver=cluster.nameserver, hooks=[spans.hooks.sending]) as producer,
                spans.tracer.start_as_current_span("POST /orders", kind=SpanKind.SERVER),
            ):
                producer.send(Message("t", b"order"))
            with sync_consumer(cluster, hooks=[spans.hooks.handling]) as reader:
                reader.run(handle)

    async def on_a_loop():
        nonlocal reader
        async with FakeCluster() as cluster:
            cluster.create_topic("t", 1)
            cluster.group.create_topic("%RETRY%cg", 1)
            hooks = [spans.hooks.sending]
            async with AsyncProducer(nameserver=cluster.nameserver, hooks=hooks) as producer:
                with spans.tracer.start_as_current_span("POST /orders", kind=SpanKind.SERVER):
                    await producer.send(Message("t", b"order"))
            async with consumer(cluster, hooks=[spans.hooks.handling]) as reader:
                await reader.run(handle)

    reader = None
    in_threads() if kind == "threads" else asyncio.run(on_a_loop())
    names = ["POST /orders", "send t", "process t", "charge", "process t", "charge"]
    assert [span.name for span in spans.ended()] == names
    request, send, failed, charge, done, _ = spans.ended()
    assert len({span.context.trace_id for span in spans.ended()}) == 1
    assert send.parent.span_id == request.context.span_id
    assert failed.parent.span_id == done.parent.span_id == send.context.span_id
    assert charge.parent.span_id == failed.context.span_id
    assert [link.context.span_id for link in done.links] == [send.context.span_id]
    assert (send.kind, done.kind) == (SpanKind.PRODUCER, SpanKind.CONSUMER)
    assert (failed.status.is_ok, done.status.is_ok) == (False, True)
    assert failed.attributes["error.type"] == "ValueError"
    assert done.attributes["messaging.consumer.group.name"] == "cg"
    assert send.attributes["messaging.message.id"] == done.attributes["messaging.message.id"]
    assert send.attributes["server.address"] == "127.0.0.1"


def test_trace_context_is_compatible_with_java_clients(spans):
    """The Java agent writes the propagator's fields, or only TRACE_CONTEXT for 5.x clients."""
    with running(0) as cluster:
        cluster.create_topic("t", 1)
        with Producer(nameserver=cluster.nameserver) as java:
            java.send(Message("t", b"remoting", properties={"traceparent": AGENT}))
            java.send(Message("t", b"5.x", properties={"TRACE_CONTEXT": AGENT}))
        token = context.attach(baggage.set_baggage("tenant", "blue"))
        with Producer(nameserver=cluster.nameserver, hooks=[spans.hooks.sending]) as producer:
            producer.send(Message("t", b"ours"))
            producer.send(Message("t", b"theirs", properties={"traceparent": AGENT}))
            producer.send(Message("t", b"full", properties={"x": "x" * 31_580}))
        context.detach(token)
        seen = []

        def handle(message):
            seen.append((message, baggage.get_baggage("tenant")))
            if len(seen) == 5:
                reader.stop()

        with sync_consumer(cluster, hooks=[spans.hooks.handling]) as reader:
            reader.run(handle)
        traces = [format_trace_id(span.context.trace_id) for span in spans.find("process t")]
        assert traces[:2] == [AGENT[3:35]] * 2 and traces[3] == AGENT[3:35]
        own = seen[2][0].properties
        sent = spans.find("send t")[0].context
        assert own["traceparent"] == own["TRACE_CONTEXT"]
        assert int(own["traceparent"][36:52], 16) == sent.span_id
        assert [tenant for _, tenant in seen] == [None, None, "blue", None, None]
        assert "traceparent" in seen[4][0].properties  # the baggage did not fit


def test_batch_spans_link_to_their_messages(spans):
    async def main():
        async with FakeCluster() as cluster:
            cluster.create_topic("t", 1)
            hooks = [spans.hooks.sending]
            async with AsyncProducer(nameserver=cluster.nameserver, hooks=hooks) as producer:
                await producer.send_batch([Message("t", b"%d" % n, keys=["k"]) for n in range(3)])
            async with consumer(cluster, hooks=[spans.hooks.handling]) as reader:
                assert (await reader.poll(20)).body == b"0"

                def handle(messages):
                    messages[1].nack(60, reason="not ready")
                    reader.stop()

                await reader.run_batches(handle, count_max=2, wait_s=20)

    asyncio.run(main())
    created = [span.context.span_id for span in spans.find("create t")]
    for name, ids in (("send t", created), ("receive t", created[:1]), ("process t", created[1:])):
        [span] = spans.find(name)
        assert [link.context.span_id for link in span.links] == ids
        assert span.parent is None
    [processed] = spans.find("process t")
    assert processed.attributes["messaging.batch.message_count"] == 2
    assert processed.status.description == "not ready"


def test_the_instrumentor_traces_and_measures_all_clients():
    spans, reader = Spans(), InMemoryMetricReader()
    meters = MeterProvider([reader])
    ours.Instrumentor().instrument(tracer_provider=spans.provider, meter_provider=meters)
    try:
        with running(0) as cluster:
            cluster.create_topic("t", 1)
            with Producer(nameserver=cluster.nameserver) as producer:
                odd = {"DELAY": "9" * 30, "__SHARDINGKEY": "\ud800"}
                with pytest.raises(Exception, match="surrogate"):
                    producer.send(Message("t", b"x", tags="a", properties=odd))
                producer.send(Message("t", b"x"), delay=0.001)
            with sync_consumer(cluster) as messages:
                assert messages.poll(20).body == b"x"
    finally:
        ours.Instrumentor().uninstrument()
    assert (EVERYWHERE.send, EVERYWHERE.handle) == ((), ())
    assert [span.name for span in spans.ended()] == ["send t", "send t", "receive t"]
    for span in spans.ended()[1:]:  # absolute epoch ms, although the delay was relative
        assert span.attributes["messaging.rocketmq.message.delivery_timestamp"] > 1_700_000_000_000
    metrics = reader.get_metrics_data().resource_metrics[0].scope_metrics[0].metrics
    found = {metric.name: len(metric.data.data_points) for metric in metrics}
    assert found == {
        "messaging.client.sent.messages": 2,  # one is an error
        "messaging.client.consumed.messages": 1,
        "messaging.client.operation.duration": 3,  # one is an error
    }
    meters.shutdown()


def test_metrics_have_buckets_for_seconds_and_the_error_type():
    reader = InMemoryMetricReader()
    meters = MeterProvider([reader])
    hooks = ours.OpenTelemetry(meter_provider=meters)
    with running(0) as cluster:
        cluster.create_topic("t", 1)
        with Producer(nameserver=cluster.nameserver, hooks=[hooks.sending]) as producer:
            producer.send(Message("t", b"x"))
            with pytest.raises(Exception, match="surrogate") as refused:
                producer.send(Message("t", b"x", tags="\ud800"))
        with sync_consumer(cluster, hooks=[hooks.handling]) as messages:
            messages.run(lambda message: message.nack(60) or messages.stop())
    metrics = reader.get_metrics_data().resource_metrics[0].scope_metrics[0].metrics
    meters.shutdown()
    points = {metric.name.removeprefix("messaging."): metric.data.data_points for metric in metrics}
    errors = {name: {p.attributes.get("error.type") for p in each} for name, each in points.items()}
    assert errors == {
        "client.sent.messages": {None, refused.type.__name__},
        "client.operation.duration": {None, refused.type.__name__},
        "client.consumed.messages": {"nack"},
        "process.duration": {"nack"},
    }
    for name in ("client.operation.duration", "process.duration"):
        assert points[name][0].explicit_bounds[:3] == (0.005, 0.01, 0.025)


@pytest.mark.parametrize(
    "key", [context._SUPPRESS_INSTRUMENTATION_KEY, "suppress_instrumentation"], ids=["new", "old"]
)
def test_nothing_is_recorded_or_injected_while_instrumentation_is_suppressed(spans, key):
    message = Message("t", b"x")
    outgoing = Outgoing(messages=[message], group="g", client_id="c")
    incoming = Incoming(messages=[], group="g", client_id="c", has_handler=True)
    token = context.attach(context.set_value(key, True))
    with spans.hooks.sending(outgoing), spans.hooks.handling(incoming):
        pass
    context.detach(token)
    assert (spans.ended(), outgoing.messages) == ([], [Message("t", b"x")])


@pytest.mark.parametrize("count", [1, 2], ids=["single", "batch"])
@pytest.mark.parametrize("in_handler", [True, False])
def test_a_forwarded_message_gets_the_context_of_its_new_send(spans, count, in_handler):
    carried = {"traceparent": AGENT, "TRACE_CONTEXT": AGENT, "tracestate": "a=b", "tenant": "7"}
    work = Outgoing(
        messages=[Message("t", b"x", properties=carried)] * count, group="g", client_id="c"
    )
    handler = spans.tracer.start_as_current_span("handler") if in_handler else nullcontext()
    with handler as active, spans.hooks.sending(work):
        pass
    span = spans.find("send t" if count == 1 else "create t")[0]
    earlier, sent = int(AGENT[36:52], 16), work.messages[0].properties
    assert span.parent.span_id == (active.context.span_id if in_handler else earlier)
    assert [link.context.span_id for link in span.links] == [earlier]
    assert int(sent["traceparent"][36:52], 16) == span.context.span_id
    assert (sent["TRACE_CONTEXT"], sent["tenant"]) == (sent["traceparent"], "7")
    assert ("tracestate" in sent) is not in_handler


def test_the_distribution_has_the_extra_that_older_auto_instrumentation_asks_for():
    project = tomllib.loads((Path(__file__).parents[3] / "pyproject.toml").read_text())["project"]
    assert project["optional-dependencies"]["instruments"] == []


def test_opentelemetry_is_not_imported_unless_used():
    program = (
        "import sys, dledger; place = {'nameserver': '127.0.0.1:1'}; dledger.Producer(**place);"
        "dledger.PushConsumer('g', subscriptions={'t': '*'}, **place);"
        "sys.exit('opentelemetry' in sys.modules)"
    )
    subprocess.run([sys.executable, "-c", program], check=True)
