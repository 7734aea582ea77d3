"""A leader's round of requests to the other broker groups, on demand."""


async def confirm_all(broker):
    """Ask all broker groups and adopt their facts. Return the topics that lose no messages now."""
    holders = broker._services.other_holders
    await holders.confirm([])
    known = await holders._rounds.own.all_topics() | holders.view.stated_topics()
    for topic in sorted(known):
        await holders.adopt(topic, holders._rounds.latest)
    return set(holders.held)


def confirm_in(host):
    """Run `confirm_all` in a host of a `LocalCluster`."""
    return host._loop.run(confirm_all(host._broker))


def as_earlier_release(monkeypatch, module):
    """Make all broker groups look like version 0.3 to each other. `module` is `other_groups`."""
    call = module.OtherGroups.call

    async def call_earlier_release(others, name, code, *arguments, **options):
        if "CATALOG" in code.name or code.name == "EXCHANGE_FACTS":
            raise module.OlderVersionError("it runs an older version")
        return await call(others, name, code, *arguments, **options)

    monkeypatch.setattr(module.OtherGroups, "call", call_earlier_release)
