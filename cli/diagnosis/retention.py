"""The health check that warns before retention deletes unconsumed messages. No I/O."""

from __future__ import annotations

from collections.abc import Iterator, Mapping

from cli.diagnosis.checks import Finding, Level
from cli.output import duration
from cli.shell_quoting import command_line
from dledger.codes import DEAD_LETTER_PREFIX
from dledger.remoting.bodies.retention import PendingLoss, RetentionRisks


def retention_findings(risks: Mapping[str, RetentionRisks]) -> Iterator[Finding]:
    """Yield the findings for the warnings that each broker group reports."""
    for broker_group, found in sorted(risks.items()):
        texts = [(_level(loss), _describe(loss)) for loss in found.losses]
        if more := found.loss_count - len(found.losses):
            texts.append((Level.WARNING, f"{more:,} more backlogs are near their retention"))
        texts += [(Level.PROBLEM, text.removeprefix("[BACKLOG] ")) for text in found.refusals]
        for level, text in texts or [(Level.GOOD, "no unconsumed message is near its retention")]:
            yield Finding(check="retention", level=level, text=f"{broker_group}: {text}")


def _level(loss: PendingLoss) -> Level:
    """Report a problem in the last quarter of the retention."""
    return Level.PROBLEM if 3 * loss.left_ms <= loss.age_ms else Level.WARNING


def _describe(loss: PendingLoss) -> str:
    when = f"in {duration(loss.left_ms / 1000)}" if loss.left_ms else "now"
    if loss.topic.startswith(DEAD_LETTER_PREFIX):
        owner = loss.topic.removeprefix(DEAD_LETTER_PREFIX)
        return (
            f"{loss.count:,} dead letters of {owner} are beyond their limit and will be deleted, "
            f"starting {when}: {command_line('dlq show', owner)}"
        )
    remedy = command_line("topic update", loss.topic, keep_until_consumed=True)
    release = command_line("consumer release", group=loss.group, topic=loss.topic)
    return (
        f"consumer group {loss.group} will lose unconsumed messages of {loss.topic} {when} "
        f"({loss.count:,} are waiting): let it catch up, or run {remedy}; if the group no longer "
        f"needs the topic, run {release}"
    )
