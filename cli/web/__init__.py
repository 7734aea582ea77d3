"""The web console: from "something is stuck" to the reason in three clicks.

A process of its own. People log in as users of the cluster, and whatever they ask is asked in their
name, so that the brokers' rights decide. `app` puts the parts together; `viewer` asks the cluster,
once for all open pages of a user; `overview` and `cli.diagnosis.reasons` judge what comes back;
`pages` shows
it.
"""
