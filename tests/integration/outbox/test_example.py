"""Test of the outbox example."""

import runpy
from pathlib import Path

PROGRAM = Path(__file__).parents[3] / "examples" / "outbox" / "shop.py"


def test_each_order_gets_one_invoice(capsys):
    runpy.run_path(str(PROGRAM), run_name="__main__")
    assert capsys.readouterr().out.splitlines() == [
        "POST order 1: 201",
        "POST order 1: 200",
        "POST order 2: 201",
        "the broker group's leader was killed",
        "POST order 3: 201",
        "invoice 1 for apples",
        "invoice 2 for pears",
        "invoice 3 for plums",
    ]
