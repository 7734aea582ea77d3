"""The permissions for the recovery of lost messages."""

import json

from broker.dedup.table import digests_of
from dledger.codes import EXT_DEDUPLICATED, ResponseCode
from dledger.codes import RequestCode as Code
from dledger.dedup import DIGEST_ID_PREFIX
from dledger.message import decode_stored
from dledger.message.ids import parse_offset_message_id
from dledger.remoting.bodies.dedup import join_ids
from dledger.remoting.bodies.exports import ExportRange
from dledger.remoting.bodies.migration import encode_body
from tests.integration.access.test_access import SECRET, Cluster, on_a_loop


@on_a_loop
async def test_only_an_administrator_can_name_an_id_by_its_digest(tmp_path):
    async def is_duplicate(client, dedup_id):
        header = {"a": "g", "b": "orders", "e": "0", "g": "5", "i": "UNIQ_KEY\x01K\x02"}
        response = await client.call(Code.SEND_DEDUPLICATED, header, join_ids([dedup_id], b"x"))
        assert response.code == 0, response.remark
        return response.ext[EXT_DEDUPLICATED] != "0"

    async with Cluster(tmp_path) as cluster:
        await cluster.root.create_topic("orders")
        await cluster.create_user()
        await cluster.grant(("Topic:orders", "Pub"))
        by_digest = DIGEST_ID_PREFIX + digests_of("orders", [b"1"])[0].hex()
        assert not await is_duplicate(cluster.signing("ann", SECRET), by_digest)
        assert not await is_duplicate(cluster.root, "1")
        assert await is_duplicate(cluster.root, by_digest)


@on_a_loop
async def test_only_an_administrator_can_give_a_message_a_former_id(tmp_path):
    async def is_kept(client, key, code):
        properties = f"UNIQ_KEY\x01{key}\x02dlFormerId\x01AB\x02"
        header = {"a": "g", "b": "orders", "e": "0", "g": "5", "i": properties}
        body = join_ids([key], b"x") if code == Code.SEND_DEDUPLICATED else b"x"
        response = await client.call(code, header, body)
        assert response.code == 0, response.remark
        offset = str(parse_offset_message_id(response.ext["msgId"])[2])
        stored = await cluster.root.call(
            Code.VIEW_MESSAGE_BY_ID, {"topic": "orders", "offset": offset}
        )
        return "dlFormerId" in decode_stored(stored.body).properties

    async with Cluster(tmp_path) as cluster:
        await cluster.root.create_topic("orders")
        await cluster.create_user()
        await cluster.grant(("Topic:orders", "Pub"))
        ann = cluster.signing("ann", SECRET)
        assert await is_kept(cluster.root, "A", Code.SEND_DEDUPLICATED)
        assert not await is_kept(ann, "B", Code.SEND_DEDUPLICATED)
        for key in "CD":  # the second may come from the cache of the fast path
            assert not await is_kept(ann, key, Code.SEND_MESSAGE_V2)


@on_a_loop
async def test_only_exported_files_are_served_and_only_to_readers_of_their_topics(tmp_path):
    async with Cluster(tmp_path) as cluster:
        data = cluster.broker.config.data_directory
        (data / "exported-1").mkdir()
        for name in ("exported-1/orders.jsonl", "exported-1/other.jsonl", "outside.jsonl"):
            (data / name).write_text(json.dumps({"topic": (data / name).stem}) + "\n")
        await cluster.create_user()
        await cluster.grant(("Topic:orders", "Sub"), ("Cluster:*", "Get"))
        ann = cluster.signing("ann", SECRET)

        async def read(name):
            return (await ann.call(Code.READ_EXPORT, {}, encode_body(ExportRange(name, 0, 9)))).code

        assert await read("exported-1/orders.jsonl") == 0
        assert await read("exported-1/other.jsonl") == ResponseCode.NO_PERMISSION
        assert await read("exported-1/../outside.jsonl") == ResponseCode.QUERY_NOT_FOUND
