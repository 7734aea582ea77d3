"""The catalog: facts about the whole cluster, which one broker group writes and all others copy.

A *member* is a broker group, acting through its leader. The rest of the broker uses
`service.Catalog`, and reads rows with `broker.replicated.catalog_table`.
"""
