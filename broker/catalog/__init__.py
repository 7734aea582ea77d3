"""The catalog: facts about the whole cluster, which one broker group writes and all others copy.

A *member* is a broker group, acting through its leader. The rest of the broker uses
`service.Catalog`, and reads rows with `broker.replicated.catalog_table`.

A member commits its facts about topics locally, and reports them afterwards (`own_facts`,
`reporter`). They are inert until a leader adopts them (`rounds`, `view`, `adoption`). Users and
teams go the other way: the owner commits them first (`access`). Queue counts, topic permissions,
offsets and run-time settings stay local. docs/architecture.md lists the invariants.
"""
