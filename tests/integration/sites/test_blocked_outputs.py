"""Blocked outputs of ack-and-send, whose numbers a forced switch assigns again."""

from unittest import mock

from dledger import Message
from dledger.testing import LocalCluster
from tests.integration.client.test_output_forwarding import leave_pending, losing
from tests.integration.client.test_output_queues import blocked, command
from tests.integration.sites.test_forced_switch import cut_off_west
from tests.support.stages import Stage
from tests.support.waiting import wait_until


def block(stage):
    """Leave an output pending, and return its number."""
    leave_pending(stage, [Message(stage.far, b"output")])
    wait_until(lambda: blocked(stage))
    return blocked(stage)[0].number


def test_a_drop_whose_question_outlasts_a_forced_switch_deletes_no_other_outputs():
    with LocalCluster(replicas=1, groups=2, sites=["east", "west"]) as cluster:
        lost, new = Stage(cluster), Stage(cluster)
        cut_off_west(cluster)

        def answer(_question, **_options):
            cluster.kill_site("east")
            cluster.switch_site("west", force=True)
            assert block(new) == number
            return True

        with losing("request", lost.far), losing("request", new.far):
            number = block(lost)
            with mock.patch("cli.commands.confirmation.confirm", answer):
                assert command(lost, "broker-group", "drop-outputs", "broker-a", str(number)) == 1
        wait_until(lambda: new.outputs(new.far) == [b"output"])
