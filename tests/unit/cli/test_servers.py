"""Tests of the options that `dledger nameserver start` passes to the server."""

import pytest

from cli.commands import servers
from cli.main import main
from nameserver.__main__ import main as nameserver


def test_options_are_passed_to_the_nameserver(monkeypatch, tmp_path):
    started = []
    monkeypatch.setattr(
        servers, "_exec_server", lambda *arguments, **_log: started.append(arguments)
    )
    own = str(tmp_path / "own.toml")
    given = ["--tls-client-certificates", "required", "--access", "reads", "--credentials", own]
    given += ["--balancers", "10.0.0.5,10.0.1.0/24"]
    monkeypatch.setattr("sys.argv", ["dledger", "nameserver", "start", *given])
    with pytest.raises(SystemExit) as ended:
        main()
    assert ended.value.code in (0, None)
    [(module, arguments, _)] = started
    assert module == "nameserver"
    handed = dict(zip(arguments[::2], arguments[1::2], strict=True))
    assert handed.items() >= dict(zip(given[::2], given[1::2], strict=True)).items()


@pytest.mark.parametrize(
    ("arguments", "why"),
    [
        (["--access", "reads"], "needs credentials"),
        (["--tls-client-certificates", "required"], "needs ca"),
    ],
)
def test_an_option_without_its_prerequisite_is_rejected_at_startup(capsys, arguments, why):
    with pytest.raises(SystemExit) as ended:
        nameserver(arguments)
    assert ended.value.code == 2
    assert why in capsys.readouterr().err
