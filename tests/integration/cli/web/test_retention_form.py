"""Tests of the console's form for a topic's retention and limits."""

from cli.web.actions import RETENTION
from dledger import AsyncAdmin
from dledger.testing import AsyncLocalCluster


async def test_the_form_resets_only_the_fields_that_were_emptied():
    async with (
        AsyncLocalCluster(replicas=1, groups=2) as cluster,
        AsyncAdmin(nameserver=cluster.nameserver) as admin,
    ):
        await admin.create_topic("t", ttl_s=5)
        await admin.retention().set("t", broker_names=["broker-b"], dedup_window_s=60)
        shown = await RETENTION.defaults(admin, {"topic": "t"})
        values = {"topic": "t", **shown, "ttl": "", "message_bytes": "1 KiB"}
        preview = await RETENTION.preview(admin, values)
        await RETENTION.apply(admin, values)
        config = (await admin.topic("t"))["broker-b"]
    assert preview.effects[1:] == [
        "Time to live: 5s → default.",
        "Message size limit: default → 1 KiB.",
    ]
    assert config.attributes == {"dedup.window.ms": "60000", "message.bytes.max": "1024"}
    assert "--no-" not in preview.command


async def test_the_form_opts_out_of_keeping_only_when_it_is_switched_off():
    async with (
        AsyncLocalCluster(replicas=1) as cluster,
        AsyncAdmin(nameserver=cluster.nameserver) as admin,
    ):
        await admin.create_topic("t")
        shown = await RETENTION.defaults(admin, {"topic": "t"})
        preset = shown["keep"]
        for keep, stored in ((preset, None), ("yes", "true"), (preset, "true"), ("no", "false")):
            await RETENTION.apply(admin, {"topic": "t", **shown, "keep": keep})
            config = (await admin.topic("t"))["broker-a"]
            assert config.attributes.get("keep.until.consumed") == stored
