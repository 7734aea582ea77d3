"""Check that every handler of an administrative change says in the audit log what it changed."""

import inspect
import re

from broker.handler_registry import handlers_of
from tests.support.handler_permissions import broker_classes

# Requests of producers and consumers that propose commands. They are too frequent to audit.
TRAFFIC = {
    "POP_MESSAGE",
    "NOTIFICATION",
    "LOCK_BATCH_MQ",
    "UNLOCK_BATCH_MQ",
    "LITE_SUBSCRIPTION_CTL",
}


def source_of(owner, name):
    """Return the source of a method, and of the methods of its class that it uses."""
    sources, pending = {}, [name]
    while pending:
        method = getattr(owner, name := pending.pop(), None)
        if name not in sources and inspect.isfunction(method):
            sources[name] = inspect.getsource(method)
            pending += re.findall(r"self\.(\w+)", sources[name])
    return "".join(sources.values())


def test_every_changing_request_writes_a_record():
    silent = set()
    for owner in broker_classes():
        for handler in handlers_of(owner):
            if any(each.servers_only for each in handler.requires):
                continue
            source = source_of(owner, handler.name)
            proposes = re.search(r"raft\.(submit|propose)", source)
            is_declared = any(each.changes for each in handler.requires)
            if (proposes or is_declared) and not re.search(r"\.audit(\.changed)?\(", source):
                silent.update(code.name for code in handler.codes)
    assert silent - TRAFFIC == set(), "call `context.audit` after the commit"
