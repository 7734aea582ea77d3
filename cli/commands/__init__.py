"""The subcommands of `dledger`, one module per command or command group."""
