"""TLS for all ports, and admission of new connections.

`config` defines the settings, and `contexts` turns them into `ssl` contexts that reload when files
change. `stream` implements TLS over any asyncio transport. `acceptor` handles incoming connections
and `dialer` outgoing ones. `diagnostics` explains handshake failures. Only `certificates` and `pem`
need the `cryptography` package.
"""
