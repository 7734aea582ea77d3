"""The page on shared capacity lists every limit."""

import re
from pathlib import Path

from broker.config import BrokerConfig
from dledger.config import config_keys

PAGE = Path(__file__).parents[3] / "docs/operations/capacity.md"


def test_the_page_names_every_limit_and_no_unknown_setting():
    named = set(re.findall(r"`(\w+\.\w+)`", PAGE.read_text()))
    keys = set(config_keys(BrokerConfig))
    limits = {key for key in keys if re.match(r"limits\.|(?!raft\.).*_max", key)}
    assert limits <= named <= keys
