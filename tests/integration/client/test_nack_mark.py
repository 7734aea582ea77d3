"""`is_nacked` stays set for the delivery that was rejected, and for no other."""

import pytest
from msgspec.structs import replace

from dledger.testing import LocalCluster
from tests.support.stages import Stage


@pytest.fixture(scope="module")
def cluster():
    with LocalCluster(replicas=1, groups=2) as cluster:
        yield cluster


@pytest.fixture
def stage(cluster):
    stage = Stage(cluster)
    stage.put(b"1", b"2")
    return stage


@pytest.mark.parametrize("way", ["message", "consumer", "copy"])
def test_the_mark_stays_and_the_redelivery_has_none(stage, way):
    with stage.push(manual_ack=True, ordered=True) as consumer:
        message = consumer.poll(30)
        assert not message.is_nacked
        if way == "message":
            message.nack(0)
            assert not consumer.ack(message)
        else:
            assert consumer.nack(replace(message) if way == "copy" else message, 0)
        assert message.is_nacked
        again = consumer.poll(30)
        assert (again.body, again.is_nacked, message.is_nacked) == (b"1", False, True)


def test_a_nack_that_comes_too_late_sets_the_mark(stage):
    with stage.push(manual_ack=True) as consumer:
        message = consumer.poll(30)
    assert not consumer.nack(message)
    assert message.is_nacked


@pytest.mark.parametrize("raises", [False, True])
def test_an_ordered_batch_comes_again_without_marks(stage, raises):
    first, marks = [], []
    with stage.push(ordered=True) as consumer:

        def handle(messages):
            if first:
                marks.extend(message.is_nacked for message in messages)
                if messages[-1].body == b"2":
                    consumer.stop()
                return
            first.extend(messages)
            for message in messages:
                message.nack(0)
            if raises:
                raise ValueError("failed")

        consumer.run_batches(handle)
    assert marks == [False, False] and all(message.is_nacked for message in first)
