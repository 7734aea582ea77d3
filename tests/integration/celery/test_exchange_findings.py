"""Tests of the findings that the senders to an exchange see."""

from kombu import Connection, Exchange, Queue

from dledger import Admin, Message, Producer
from dledger.findings import Kind
from tests.integration.cli.test_findings import findings
from tests.support.users import cluster_with_users


def test_a_sender_sees_the_full_team_whose_queue_blocks_its_exchange(tmp_path):
    with cluster_with_users(tmp_path, replicas=1) as users, Admin(**users.own) as admin:
        pay, mail = (users.user(name, (f"Topic:{name}-*", "All")) for name in ("pay", "mail"))
        login = {"userid": users.own["access_key"], "password": users.own["secret_key"]}
        with Connection(f"dledger://{users.own['nameserver']}", **login) as connection:
            Queue("shop-q", Exchange("pay-events", "topic"), "#")(connection).declare()
        with Producer("p", **users.own) as producer:
            producer.send(Message("shop-q", b"task"))
        admin.teams().set("shop", stored_bytes=1)
        assert [(each.team, each.topic) for each in findings(pay, Kind.TEAM_QUOTA)] == [
            ("shop", "")
        ]
        assert not findings(mail, Kind.TEAM_QUOTA)
