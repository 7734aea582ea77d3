"""The web console, for finding out why messages are stuck and fixing the cause.

The console runs as a separate process. People log in as users of the cluster. Every request carries
their credentials, so the brokers enforce their permissions.

`server` assembles the application. `cluster_poller` polls the cluster once for all of a user's open
pages. `overview` and `cli.diagnosis` evaluate the results, `pages` renders them, and `actions`
makes changes.
"""
