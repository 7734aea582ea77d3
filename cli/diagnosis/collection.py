"""Asks all processes of a cluster how they are, for `dledger doctor` and the web console.

`cli.diagnosis.checks` judges what comes back.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Final

from broker.config import GROUP_SETTINGS
from cli.cluster.probe import member_addresses, read_settings
from cli.diagnosis.checks import Finding, Members, Observation, Routes, diagnose
from dledger.codes import BROKER_GROUPS_NAMESPACE, RequestCode, ResponseCode
from dledger.errors import DLedgerError, NotAdmittedError, NotPermittedError
from dledger.remoting.bodies import decode_cluster_info, decode_kv_table
from dledger.remoting.bodies.admin import decode_differences
from dledger.remoting.client import RemotingClient
from dledger.remoting.commands import Command, Ext
from dledger.remoting.errors import response_error

TIMEOUT_S: Final = 2.0


@dataclass(frozen=True, kw_only=True)
class Examination:
    """What the processes of a cluster say.

    Attributes:
        nameservers: What each knows; None: it does not answer, or not us.
        replicas: All that are known of.
        differences: Consumer groups whose members differ.
        remembered: Broker groups that were registered once.
        unseen: Why consumer groups could not be looked at, somewhere.
        unwelcome: Why nameservers did not let us look, by address.
    """

    nameservers: Mapping[str, Routes | None]
    replicas: Sequence[Observation] = ()
    differences: Mapping[str, Members] = field(default_factory=dict)
    remembered: frozenset[str] = frozenset()
    unseen: Sequence[str] = ()
    unwelcome: Mapping[str, str] = field(default_factory=dict)

    @property
    def is_answered(self) -> bool:
        """Whether a nameserver has told us anything."""
        return any(routes is not None for routes in self.nameservers.values())

    @property
    def refusal(self) -> str:
        """Why nobody let us look; empty if somebody did, or nobody is there."""
        if not self.is_answered:
            return next(iter(self.unwelcome.values()), "")
        refusals = [each.refusal for each in self.replicas if each.refusal]
        is_blind = bool(refusals) and all(each.table is None for each in self.replicas)
        return refusals[0] if is_blind else ""

    def findings(self) -> list[Finding]:
        """Returns what is wrong, and what is right."""
        return diagnose(
            self.nameservers,
            self.replicas,
            self.differences,
            self.remembered,
            self.unseen,
            unwelcome=self.unwelcome,
        )


async def examine(
    remoting: RemotingClient, nameservers: Sequence[str], planned: Mapping[str, str]
) -> Examination:
    """Asks everybody, each for at most two seconds at a time.

    Args:
        remoting: Speaks for whoever looks.
        nameservers: Their addresses.
        planned: Broker groups by the addresses of replicas that should be there.
    """
    asked = await asyncio.gather(*(_routes(remoting, each) for each in nameservers))
    answers = dict(zip(nameservers, asked, strict=True))
    known = {each: None if isinstance(a, str) else a for each, a in answers.items()}
    unwelcome = {each: answer for each, answer in answers.items() if isinstance(answer, str)}
    if all(routes is None for routes in known.values()):
        return Examination(nameservers=known, unwelcome=unwelcome)
    replicas = await _observe_all(remoting, _places(known, planned))
    (differences, unseen), remembered = await asyncio.gather(
        _differences(remoting, [each.address for each in replicas if each.serves]),
        _remembered(remoting, [each for each, routes in known.items() if routes is not None]),
    )
    return Examination(
        nameservers=known,
        replicas=replicas,
        differences=differences,
        remembered=remembered,
        unseen=unseen,
        unwelcome=unwelcome,
    )


# --- private ------------------------------------------------------------------------------------


async def _ask(
    remoting: RemotingClient, address: str, code: RequestCode, ext: Ext = None
) -> Command | str | None:
    """Returns an answer, why there is none for us, or None if nobody answers."""
    try:
        answer = await remoting.request(address, code, ext, timeout_s=TIMEOUT_S)
        if answer.code == ResponseCode.SUCCESS:
            return answer
        error = response_error(answer, address)
        return error.remark if isinstance(error, NotPermittedError) else None
    except NotAdmittedError as error:
        return str(error)
    except DLedgerError:
        return None


async def _routes(remoting: RemotingClient, address: str) -> Routes | str | None:
    answer = await _ask(remoting, address, RequestCode.GET_BROKER_CLUSTER_INFO)
    if not isinstance(answer, Command):
        return answer
    try:
        brokers = decode_cluster_info(answer.body).brokers
    except DLedgerError:
        return None
    return {name: data.addresses for name, data in brokers.items()}


def _places(known: Mapping[str, Routes | None], planned: Mapping[str, str]) -> dict[str, str]:
    """Returns the group of each address that a nameserver or the plan knows."""
    places = {
        address: group
        for routes in known.values()
        for group, addresses in (routes or {}).items()
        for address in addresses.values()
    }
    return {**planned, **places}


async def _observe_all(remoting: RemotingClient, places: dict[str, str]) -> list[Observation]:
    """Asks all replicas, and those that these name as members of their group."""
    asked: dict[str, Observation] = {}
    while missing := {a: group for a, group in places.items() if a not in asked}:
        found = await asyncio.gather(*(_observe(remoting, g, a) for a, g in missing.items()))
        for observation in found:
            asked[observation.address] = observation
            for address in _members(observation):
                places.setdefault(address, observation.group)
    names = {a: name for each in asked.values() for a, name in _members(each).items()}
    return [
        replace(asked[address], known_as=names.get(address, ""))
        for address in sorted(asked, key=lambda a: (places[a], a))
    ]


async def _observe(remoting: RemotingClient, group: str, address: str) -> Observation:
    began, at = time.monotonic(), time.time()
    answer = await _ask(remoting, address, RequestCode.GET_BROKER_RUNTIME_INFO)
    took_ms = (time.monotonic() - began) * 1000
    table: dict[str, str] | None = None
    if isinstance(answer, Command):
        try:
            table = decode_kv_table(answer.body)
        except DLedgerError:
            table = None
    return Observation(
        group=group,
        address=address,
        table=table,
        refusal=answer if isinstance(answer, str) else "",
        asked_ms=at * 1000 + took_ms / 2,
        round_trip_ms=took_ms,
        settings={} if table is None else await _group_settings(remoting, address),
    )


async def _group_settings(remoting: RemotingClient, address: str) -> dict[str, str]:
    """Returns the settings of a replica that must be those of its group."""
    answer = await _ask(remoting, address, RequestCode.GET_BROKER_CONFIG)
    found = read_settings(answer.body) if isinstance(answer, Command) else {}
    if found.get("access.credentials", "None") != "None":
        found["access.credentials"] = "a file"  # wherever it lies there
    return {name: text for name, text in found.items() if name in GROUP_SETTINGS}


def _members(observation: Observation) -> dict[str, str]:
    """Returns who belongs to a replica's group, as it says: names by address."""
    return {address: name for name, address in member_addresses(observation.table or {}).items()}


async def _differences(
    remoting: RemotingClient, leaders: Sequence[str]
) -> tuple[dict[str, Members], list[str]]:
    """Returns the consumer groups whose members differ, and why some could not be looked at."""
    code = RequestCode.GET_SUBSCRIPTION_DIFFERENCES
    answers = await asyncio.gather(*(_ask(remoting, each, code) for each in leaders))
    found: dict[str, Members] = {}
    unseen: list[str] = []
    for address, answer in zip(leaders, answers, strict=True):
        if answer is None:
            unseen.append(f"{address} does not answer")
        elif isinstance(answer, str):
            unseen.append(f"{address} refuses: {answer}")
        else:
            try:
                body = decode_differences(answer.body)
            except DLedgerError as error:
                unseen.append(f"{address} answers strangely: {error}")
                continue
            for group, members in body.groups.items():
                found[group] = {member.client_id: member.topics for member in members}
    return found, unseen


async def _remembered(remoting: RemotingClient, nameservers: Sequence[str]) -> frozenset[str]:
    ext = {"namespace": BROKER_GROUPS_NAMESPACE}
    code = RequestCode.GET_KVLIST_BY_NAMESPACE
    names: set[str] = set()
    for answer in await asyncio.gather(*(_ask(remoting, each, code, ext) for each in nameservers)):
        if isinstance(answer, Command):
            names.update(decode_kv_table(answer.body))
    return frozenset(names)
