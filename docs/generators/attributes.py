"""Generator of the reference of topic and consumer group attributes."""

from __future__ import annotations

from typing import Final

from dledger.attributes import ATTRIBUTES, Attribute, Owner
from docs.generators.markdown import escape, join, table

INTRODUCTION: Final = """# Attributes

Attributes are the replicated settings of a topic or a consumer group. A broker refuses an invalid
value, and a value that needs a higher [feature level](../operations/upgrade.md#feature-levels). It
stores attributes with other names, but ignores them."""
TOPICS: Final = """## Topics

Pass the option to `dledger topic create` or `dledger topic update`, or the argument to
`Admin.create_topic`. An argument whose name ends in `_s` is in seconds. `dledger topic quota` sets
the quotas. RocketMQ's `mqadmin updateTopic -a +NAME=VALUE` sets any attribute."""
GROUPS: Final = """## Consumer groups

Pass them to `Admin.create_group` in `GroupConfig.attributes`, or use `dledger consumer quota`,
`dledger consumer guard` and `dledger consumer priority`."""


def pages() -> dict[str, str]:
    """Return the page of attributes."""
    head = ("Attribute", "Meaning", "Stored value", "Default", "Feature level", "Permission")
    topics, groups = (
        table(head, (_row(each) for each in ATTRIBUTES.values() if each.owner & owner))
        for owner in (Owner.TOPIC, Owner.GROUP)
    )
    return {"attributes.md": join(INTRODUCTION, TOPICS, topics, GROUPS, groups)}


def _row(attribute: Attribute) -> tuple[str, ...]:
    names = [attribute.name]
    if attribute.argument:
        names += [f"--{attribute.option}", f"{attribute.argument}="]
    return (
        "<br>".join(f"`{name}`" for name in names),
        escape(attribute.help),
        attribute.type.expected,
        attribute.default,
        str(attribute.level),
        " or ".join(attribute.actions),
    )
