"""Entry point of `python -P -m dledger`, which is equivalent to the `dledger` command."""

from dledger.programs import main

main()
