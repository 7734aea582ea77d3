"""Entry point of the `dledger` command, also run by `python -P -m cli`."""

from cli.main import app, main, run

__all__ = ["app", "main", "run"]

if __name__ == "__main__":
    main()
