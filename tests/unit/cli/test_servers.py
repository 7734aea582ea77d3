"""`dledger nameserver start`: what it hands to the server."""

import pytest

from cli.commands import servers
from cli.main import main
from nameserver.__main__ import main as nameserver


def test_all_that_a_nameserver_can_be_told(monkeypatch, tmp_path):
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
def test_what_lacks_something_is_refused_at_the_start(capsys, arguments, why):
    with pytest.raises(SystemExit) as ended:
        nameserver(arguments)
    assert ended.value.code == 2
    assert why in capsys.readouterr().err
