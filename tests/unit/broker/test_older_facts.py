"""The facts that are derived from the metadata of a broker group with an older version."""

from broker.catalog.rounds import facts_in
from dledger.model import GroupConfig, TopicConfig
from dledger.remoting.bodies.migration import Metadata


def test_it_includes_consumer_groups_without_a_record():
    metadata = Metadata(
        topics={name: TopicConfig(name=name) for name in ("t", "queue")},
        groups={"audit": GroupConfig(name="audit")},
        consumers={"t": ["audit", "queue", "remote"]},
    )
    assert facts_in(metadata)["t"].groups == ["audit", "queue", "remote"]
