"""Generator of the Python API reference, from signatures and docstrings."""

from __future__ import annotations

import inspect
import re
from collections.abc import Iterator, Mapping
from enum import Enum
from importlib import import_module
from typing import Any, Final, NamedTuple

from docs.generators import client_settings, docstrings
from docs.generators.docstrings import Docstring, one_line
from docs.generators.fields import fields, literal
from docs.generators.markdown import anchor, code, join, table

# The documented names of each module. None stands for the module's `__all__`. A name that several
# submodules define starts with its submodule.
MODULES: Final[dict[str, tuple[str, ...] | None]] = {
    "dledger": None,
    "dledger.testing": None,
    "dledger.outbox": None,
    "dledger.outbox.sqlalchemy": ("Outbox",),
    "dledger.outbox.django": None,
    "dledger.inbox.sqlalchemy": ("Inbox",),
    "dledger.inbox.django": None,
    "dledger.celery.outbox": ("django.OutboxCelery", "sqlalchemy.OutboxCelery"),
    "dledger.taskiq": ("DLedgerBroker", "DLedgerScheduler"),
    "dledger.opentelemetry": ("instrument", "uninstrument", "context_of", "OpenTelemetry"),
    # Types that the methods of `Admin` take or return.
    "dledger.client.sync.admin": (
        "SyncCatalog",
        "SyncDeadLetters",
        "SyncJobs",
        "SyncSites",
        "SyncTeams",
        "SyncTopicRetention",
        "SyncUsers",
    ),
    "dledger.remoting.bodies.catalog": ("CatalogCopy",),
    "dledger.client.admin.dead_letters": ("DeadLetter", "DeadLetterQueue"),
    "dledger.remoting.bodies.jobs": ("JobReport", "Job", "JobError", "Outcomes"),
    "dledger.client.admin.sites": ("SwitchResult",),
    "dledger.remoting.bodies.sites": ("KeptLog",),
    "dledger.client.admin.teams": ("TeamDescription",),
    "dledger.teams": ("Quota", "QuotaUsage"),
    "dledger.client.admin.users": ("UserDescription", "UserRule"),
    "dledger.remoting.bodies.lite_reports": (
        "LiteLag",
        "LiteLagList",
        "LiteProgress",
        "LiteTopicInfo",
        "LiteTopicList",
        "LiteTopicStatus",
    ),
    "dledger.remoting.bodies.duplicates": ("DedupRecord", "DroppedDuplicate", "Duplicates"),
    "dledger.remoting.bodies.disk_usage": ("DiskUsage", "TopicDiskUsage"),
    "dledger.member_events": ("MemberEvent", "MemberHistory"),
    "dledger.retention": ("RetentionPolicy",),
}
# A name is on the first page whose pattern matches the module that defines it.
PAGES: Final = {
    "api-producers.md": ("Producers", r"producer|transactions"),
    "api-consumers.md": ("Consumers", r"consumer|application"),
    "api-admin.md": (
        "Administration",
        r"admin|disk_usage|retention|duplicates|lite_reports|member_events|jobs",
    ),
    "api-testing.md": ("Test clusters", r"testing"),
    "api-integrations.md": (
        "Outbox, inbox, Taskiq and OpenTelemetry",
        r"outbox|inbox|taskiq|opentelemetry",
    ),
    "api-messages.md": ("Messages and other types", r""),
}
# Members that only dledger itself uses.
INTERNAL: Final = {
    "batches",
    "because",
    "forked",
    "interpreter_ends",
    "is_empty",
    "producer_or_acquire",
    "reader",
    "send_half",
    "send_run",
    "send_task",
    "session",
}
INTRODUCTION: Final = """# Python API

Every client has a blocking class, such as `Producer`, and an asyncio class, such as
`AsyncProducer`. Use a client in a `with` or `async with` block, or call `start` and `close`.

[Client settings](client-settings.md) and [errors](errors.md) have their own pages."""
_LINE_LENGTH: Final = 80


class Entry(NamedTuple):
    """A documented class or function, with the module from which users import it."""

    name: str
    module: str
    value: Any

    @property
    def page(self) -> str:
        """The file name of the entry's page."""
        home = self.value.__module__
        return next(page for page, (_, pattern) in PAGES.items() if re.search(pattern, home))


def pages() -> dict[str, str]:
    """Return the index and the pages of the API reference."""
    entries = {entry.name: entry for entry in _entries()}
    links = dict(_links(entries))
    found, index = {}, [INTRODUCTION]
    for page, (title, _) in PAGES.items():
        own = [entry for entry in entries.values() if entry.page == page]
        text = join(f"# {title}", *(_entry(entry, entries) for entry in own))
        found[page] = _with_links(text, links, page)
        rows = [
            (f"`{entry.name}`", f"`{entry.module}`", docstrings.parse(entry.value).summary)
            for entry in own
        ]
        index += [f"## {title}", table(("Name", "Module", "Summary"), rows)]
    return {"api.md": _with_links(join(*index), links, "api.md"), **found}


def _entries() -> Iterator[Entry]:
    """Yield the documented names: the clients first, and each asyncio class after its twin."""
    for module_name, names in MODULES.items():
        entries = [_load(module_name, name) for name in names or import_module(module_name).__all__]
        for entry in sorted(entries, key=_order):
            is_elsewhere = entry.value in client_settings.classes() or entry.name.endswith("Error")
            if not is_elsewhere and not inspect.ismodule(entry.value):
                yield entry


def _load(package: str, name: str) -> Entry:
    module, _, attribute = f"{package}.{name}".rpartition(".")
    return Entry(name, module, getattr(import_module(module), attribute))


def _order(entry: Entry) -> tuple[bool, str, bool]:
    name = entry.name.removeprefix("Async")
    return not hasattr(entry.value, "start"), name, name != entry.name


def _links(entries: Mapping[str, Entry]) -> Iterator[tuple[str, str]]:
    """Yield each name that can be linked, with its target."""
    for settings in client_settings.classes():
        yield settings.__name__, f"client-settings.md#{anchor(settings.__name__)}"
    for entry in entries.values():
        yield entry.name, f"{entry.page}#{anchor(entry.name)}"
        shared = _shared_methods(entry, entries)
        for name in _members(entry.value, inspect.isfunction):
            owner = entry.name.removeprefix("Async") if name in shared else entry.name
            yield f"{entry.name}.{name}", f"{entry.page}#{anchor(owner + name)}"


def _with_links(text: str, links: Mapping[str, str], page: str) -> str:
    """Turn the code spans that name a documented class or method into links."""

    def link(match: re.Match[str]) -> str:
        target = links.get(match[1])
        return f"[{match[0]}]({target.removeprefix(page)})" if target else match[0]

    return re.sub(r"```.*?```|`([A-Z][\w.]+|[\w.]+(?=` \| `dledger))`", link, text, flags=re.S)


def _entry(entry: Entry, entries: Mapping[str, Entry]) -> str:
    heading = f"## {entry.name}"
    origin = f"`from {entry.module} import {entry.name.rpartition('.')[2]}`"
    if inspect.isfunction(entry.value):
        return join(heading, origin, _function(entry.name, entry.value))
    shared = _shared_methods(entry, entries)
    methods = _members(entry.value, inspect.isfunction)
    return join(
        heading,
        origin,
        _description(docstrings.parse(entry.value)),
        _constructor(entry),
        _attributes(entry.value),
        _shared_note(entry, shared),
        *(
            join(f"### {entry.name}.{name}", _function(name, method))
            for name, method in methods.items()
            if name not in shared
        ),
    )


def _members(owner: Any, is_wanted: Any) -> dict[str, Any]:
    """Return the public members that dledger defines for a class, in the order of definition."""
    found: dict[str, Any] = {}
    for base in getattr(owner, "__mro__", ()):
        if base.__module__.startswith("dledger."):
            for name, member in vars(base).items():
                if not name.startswith("_") and name not in INTERNAL and is_wanted(member):
                    found.setdefault(name, member)
    return found


def _shared_methods(entry: Entry, entries: Mapping[str, Entry]) -> list[str]:
    """Return the methods of an asyncio class that its blocking twin only wraps."""
    twin = entries.get(entry.name.removeprefix("Async"), entry).value
    return [
        name
        for name, method in _members(entry.value, inspect.isfunction).items()
        if getattr(getattr(twin, name, None), "__wrapped__", None) is method
    ]


def _shared_note(entry: Entry, shared: list[str]) -> str:
    twin = entry.name.removeprefix("Async")
    lines = []
    for is_coroutine, kind in ((True, "Coroutines"), (False, "Plain methods")):
        names = [
            f"[`{name}`](#{anchor(twin + name)})"
            for name in shared
            if inspect.iscoroutinefunction(getattr(entry.value, name)) == is_coroutine
        ]
        if names:
            lines.append(f"{kind} that work as in `{twin}`: {', '.join(names)}.")
    return join(*lines)


def _constructor(entry: Entry) -> str:
    """Describe the constructor, if it has a docstring."""
    init = vars(entry.value).get("__init__")
    is_documented = inspect.isfunction(init) and init.__doc__ and not fields(entry.value)
    return _function(entry.name, init) if is_documented else ""


def _attributes(owner: type) -> str:
    if issubclass(owner, Enum):
        return f"Members: {', '.join(f'`{member.name}`' for member in owner)}."
    rows = [
        (f"`{each.name}`", f"`{each.type}`", each.default and f"`{each.default}`", each.meaning)
        for each in fields(owner)
    ]
    meanings = {} if rows else docstrings.parse(owner).attributes()
    for name, member in _members(owner, lambda each: isinstance(each, property)).items():
        meanings[name] = one_line(docstrings.parse(member).text)
    return join(
        table(("Field", "Type", "Default", "Meaning"), rows),
        table(("Attribute", "Meaning"), ((f"`{name}`", text) for name, text in meanings.items())),
    )


def _function(name: str, function: Any) -> str:
    return join(
        code("python", _signature(name, function)), _description(docstrings.parse(function))
    )


def _description(docstring: Docstring) -> str:
    blocks = [docstring.text]
    for title, body in docstring.sections.items():
        items = [
            f"* {', '.join(f'`{name}`' for name in names)}: {text}"
            for names, text in docstring.entries(title)
        ]
        if title in ("Args", "Raises"):
            blocks += ["**Arguments**" if title == "Args" else "**Raises**", "\n".join(items)]
        elif title != "Attributes":
            blocks.append(f"**{title}:** {one_line(body)}")
    return join(*blocks)


def _signature(name: str, function: Any) -> str:
    signature = inspect.signature(function)
    parts: list[str] = []
    for each in signature.parameters.values():
        if each.name == "self":
            continue
        if each.kind is each.KEYWORD_ONLY and not any(part[0] == "*" for part in parts):
            parts.append("*")
        stars = {each.VAR_POSITIONAL: "*", each.VAR_KEYWORD: "**"}.get(each.kind, "")
        default = "" if each.default is each.empty else f" = {literal(each.default)}"
        parts.append(f"{stars}{each.name}: {each.annotation}{default}")
    if function.__name__ == "__init__":
        start, end = f"class {name}(", ")"
    else:
        is_async = inspect.iscoroutinefunction(function) or inspect.isasyncgenfunction(function)
        start = f"{'async ' if is_async else ''}def {name}("
        # Private types in a result exist only for type checkers.
        end = f") -> {re.sub(r'^_[A-Za-z]+ [|] ', '', str(signature.return_annotation))}"
        if is_async:  # a plain function that is marked as a coroutine function
            end = re.sub(r"Coroutine\[Any, Any, (.*)\]$|asyncio\.Future\[(.*)\]$", r"\1\2", end)
    line = start + ", ".join(parts) + end
    if len(line) <= _LINE_LENGTH:
        return line
    return "\n".join([start, *(f"    {part}," for part in parts), end])
