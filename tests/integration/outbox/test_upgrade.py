"""Tests of tables, applications and relays of the release that introduced the outbox."""

import msgspec
import pytest
import sqlalchemy as sa

from dledger import Message
from dledger.client.hooks import EVERYWHERE
from dledger.outbox import envelope
from dledger.outbox.rows import new_row
from tests.support import released as releases

OLD_PROGRAM = """
import sys
import sqlalchemy as sa
from dledger import Message
from dledger.outbox import Relay
from dledger.outbox.sqlalchemy import Outbox

url, nameserver, name, action = sys.argv[1:]
engine, outbox = sa.create_engine(url), Outbox(sa.MetaData(), name)
if action == "create":
    outbox.table.drop(engine)
    outbox.table.create(engine)
with engine.begin() as connection:
    connection.execute(outbox.insert(Message(name, f"old {action}".encode()), shard_key="k"))
if action == "relay":
    with Relay(outbox.store(engine), nameserver=nameserver) as relay:
        assert relay.run_once() == 3
"""


@pytest.fixture(scope="module")
def released(tmp_path_factory):
    return releases.Released(tmp_path_factory.mktemp("released"), releases.V0_2)


def test_old_and_new_programs_share_a_table_before_and_after_its_migration(shop, released, caplog):
    def run_old(action):
        released.run(OLD_PROGRAM, shop.url, shop.cluster.nameserver, shop.topic, action)

    run_old("create")
    shop.commit(*(shop.insert(body, shard_key="k") for body in (b"a", b"dropped", b"b", b"c")))
    with shop.relay(count_max=2) as relay:
        assert relay.run_once() == 2
    assert "needs a migration" in caplog.text
    caplog.clear()
    for _ in range(2):
        with shop.engine.begin() as connection:
            shop.outbox.migrate(connection)
    assert len(sa.inspect(shop.engine).get_indexes(shop.topic)) == 3
    shop.store = shop.outbox.store(shop.engine)
    shop.fail([3])
    assert not shop.claim() and "needs a migration" not in caplog.text
    assert [row.held_until_ms for row in shop.rows()][1:] == [-1, -1]
    shop.commit(shop.table.delete().filter_by(id=3))
    run_old("relay")
    assert shop.bodies() == [b"old create", b"a", b"b", b"c", b"old relay"]


def encrypt(work):
    work.messages = [msgspec.structs.replace(it, body=it.body[::-1]) for it in work.messages]


@pytest.mark.parametrize(
    ("message", "options", "hooks"),
    [
        (Message("t", b"ab"), {"queue": 1}, ()),
        (Message("t", b"ab").with_lite_topic("alice"), {"shard_key": "k"}, ()),
        (Message("t", b"ab"), {}, (encrypt,)),
    ],
    ids=["queue", "lite topic and key", "hook"],
)
def test_an_old_relay_cannot_decode_what_it_would_send_wrongly(
    monkeypatch, message, options, hooks
):
    monkeypatch.setattr(EVERYWHERE, "send", hooks)
    column = new_row(message, **options)["message"]
    with pytest.raises(msgspec.DecodeError):
        msgspec.msgpack.decode(column, type=Message)
    assert envelope.decode(column).topic == "t"
