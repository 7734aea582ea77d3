"""The bounds on the duplicates that a leader remembers."""

from broker.activity.dropped_duplicates import PER_TOPIC_MAX, TOTAL_MAX, DroppedDuplicates
from dledger.remoting.bodies.duplicates import DroppedDuplicate

ONE = DroppedDuplicate(
    topic="", dedup_id="d", message_id="m", keys=(), original_id="o", dropped_ms=1
)


def test_one_topic_does_not_displace_another():
    known = DroppedDuplicates()
    known.add("quiet", [ONE])
    known.add("noisy", [ONE] * 2 * TOTAL_MAX)
    assert [len(known.find(name)) for name in known.counts] == [1, PER_TOPIC_MAX]
    known.forget(["quiet"])
    assert (known.counts, known.find("quiet")) == ({"noisy": 2 * TOTAL_MAX}, [])


def test_the_topic_with_the_oldest_duplicates_is_forgotten_first():
    known = DroppedDuplicates()
    for number in (*range(TOTAL_MAX // PER_TOPIC_MAX), 0, -1):
        known.add(str(number), [ONE] * PER_TOPIC_MAX)
    assert [name for name in known.counts if not known.find(name)] == ["1"]
