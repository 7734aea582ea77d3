"""Collection of status from all servers of a cluster, for `dledger doctor` and the console.

`cli.diagnosis.checks` evaluates the result.
"""

from __future__ import annotations

import asyncio
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field, replace
from typing import TYPE_CHECKING, Final

import msgspec

from broker.config import GROUP_SETTINGS
from cli.cluster.probe import member_addresses, read_settings
from cli.diagnosis.agreement import compare_groups, compare_nameservers, compare_unrouted
from cli.diagnosis.checks import (
    Members,
    Observation,
    Routes,
    diagnose,
    retention_findings,
)
from cli.diagnosis.sites import site_findings
from cli.shell_quoting import command_line
from dledger.clock import Clock, SystemClock
from dledger.codes import (
    BROKER_GROUPS_NAMESPACE,
    EXT_CERTIFICATE_DAYS,
    EXT_LOSSES_ONLY,
    EXT_VERSION,
    ORDER_TOPIC_NAMESPACE,
    WRITE_WIPED_NAMESPACE,
    RequestCode,
    ResponseCode,
)
from dledger.errors import BrokerResponseError, DLedgerError, NotAdmittedError, NotPermittedError
from dledger.findings import Finding, Kind, Level, by_importance, unknown, worst
from dledger.remoting.bodies.admin import decode_differences
from dledger.remoting.bodies.backlogs import decode_retention_risks
from dledger.remoting.bodies.lists import decode_kv_table
from dledger.remoting.bodies.migration import Metadata, decode_body
from dledger.remoting.bodies.routes import decode_cluster_info
from dledger.remoting.client import RemotingClient
from dledger.remoting.commands import Command, Ext
from dledger.remoting.error_responses import response_error
from dledger.tls.diagnostics import Cause, HandshakeError

if TYPE_CHECKING:
    from broker.cluster.plan import ClusterPlan

TIMEOUT_S: Final = 2.0
REPORT_TIMEOUT_S: Final = 5.0  # a leader examines all its topics, and may ask its peers
AGREEMENT_VALID_S: Final = 60.0


@dataclass(frozen=True, kw_only=True)
class ClusterStatus:
    """The status reported by a cluster's servers.

    Attributes:
        nameservers: Each nameserver's routes, or None if it is unreachable or denied the request.
        replicas: The status of every known replica.
        differences: Consumer groups whose members have different subscriptions.
        remembered: Broker groups that have registered in the past.
        subscription_errors: Errors that prevented checking some consumer groups.
        others: The status of each nameserver. Unlike `nameservers`, this includes those that only
            the replicas' settings name, even if they do not respond.
        reported: The findings of the leaders about the topics and groups that the user may see.
        agreement: The findings of the comparison of the broker groups.
        compared_s: The monotonic time of that comparison.
        nameserver_sites: The site of each nameserver by address, if the cluster plan has sites.
    """

    nameservers: Mapping[str, Routes | None]
    replicas: Sequence[Observation] = ()
    differences: Mapping[str, Members] = field(default_factory=dict)
    remembered: frozenset[str] = frozenset()
    subscription_errors: Sequence[str] = ()
    others: Sequence[Observation] = ()
    reported: Sequence[Finding] = ()
    agreement: Sequence[Finding] = ()
    compared_s: float = 0.0
    nameserver_sites: Mapping[str, str] = field(default_factory=dict)

    @property
    def auth_errors(self) -> dict[str, str]:
        """Authentication and authorization errors, by nameserver address."""
        return {each.address: each.denial for each in self.others if each.denial}

    @property
    def refusals(self) -> dict[str, str]:
        """The reasons of the nameservers that refused the connection, by address."""
        return {each.address: each.refusal for each in self.others if each.refusal}

    @property
    def groups(self) -> list[str]:
        """The names of all broker groups, including those without a registered replica."""
        return sorted({each.group for each in self.replicas} | self.remembered)

    @property
    def has_routes(self) -> bool:
        """Whether any nameserver returned its routes."""
        return any(routes is not None for routes in self.nameservers.values())

    @property
    def leaders(self) -> dict[str, str]:
        """The address of each known leader. The routes decide where replicas deny access."""
        routed = {
            each.get(0) for routes in self.nameservers.values() for each in (routes or {}).values()
        }
        return {
            each.group: each.address
            for each in sorted(self.replicas, key=lambda each: each.rank)
            if each.serves or (each.denial and each.address in routed)
        }

    @property
    def denial(self) -> str:
        """The auth error if every responding nameserver or every responding replica denied access.

        Otherwise "".
        """
        if not self.has_routes:
            return next(iter(self.auth_errors.values()), "")
        denials = [each.denial for each in self.replicas if each.denial]
        is_blind = bool(denials) and all(each.table is None for each in self.replicas)
        return denials[0] if is_blind else ""

    def findings(self) -> list[Finding]:
        """Return all findings, the most important first and the passed checks last."""
        found = diagnose(
            self.nameservers,
            self.replicas,
            self.differences,
            self.remembered,
            self.subscription_errors,
            auth_errors=self.auth_errors,
            refusals=self.refusals,
            others=self.others,
        )
        responding = [*_responding(self.nameservers), *self.auth_errors, *self.refusals]
        # The cluster plan may have nameservers that were not queried.
        responding += self.nameserver_sites.keys() - self.nameservers.keys()
        found += site_findings(self.replicas, self.nameserver_sites, responding)
        reported = self.reported
        if self.denial and self.has_routes:  # say so once, not for each replica and check
            found = [each for each in found if not each.is_unknown]
            reported = [each for each in reported if each.level is not Level.GOOD]
            text = "the replicas were not checked, nor the topics and groups that you may not see"
            found.append(unknown(Kind.RIGHTS, f"{text}: {self.denial}"))
        return by_importance([*reported, *found, *self.agreement])


async def collect_status(
    remoting: RemotingClient,
    nameservers: Sequence[str],
    planned: Mapping[str, str],
    clock: Clock | None = None,
    *,
    previous: ClusterStatus | None = None,
    site_plan: ClusterPlan | None = None,
) -> ClusterStatus:
    """Query all nameservers and replicas. A server that fails to respond becomes a finding.

    Args:
        remoting: A client with the user's credentials.
        nameservers: The nameservers' addresses.
        planned: The broker group of each replica address in the cluster plan.
        clock: The clock with which the replicas' clocks are compared.
        previous: The last result. Comparing the broker groups is costly, so if they agreed then,
            that counts for `AGREEMENT_VALID_S`.
        site_plan: The cluster plan, if it has sites.
    """
    clock = clock or SystemClock()
    asked = await asyncio.gather(*(_ask_nameserver(remoting, each) for each in nameservers))
    known = {each.address: routes for each, routes in asked}
    status = ClusterStatus(nameservers=known, others=[each for each, _ in asked])
    if not status.has_routes:
        return status
    replicas = await _observe_all(remoting, _replica_groups(known, planned), clock)
    unlisted = _unlisted_nameservers(replicas, nameservers)
    more = await asyncio.gather(*(_ask_nameserver(remoting, each) for each in unlisted))
    # Only the replicas may be able to reach these, so their silence is no problem.
    known = known | {it.address: to for it, to in more if it.is_responding or to is not None}
    status = replace(status, nameservers=known, others=[each for each, _ in asked + more])
    if site_plan is not None:
        replicas = await _with_standbys(remoting, site_plan, replicas, clock)
        sites = {each.address: each.site for each in site_plan.nameservers}
        status = replace(status, nameserver_sites=sites)
    remembered = await _keys(remoting, _responding(known), BROKER_GROUPS_NAMESPACE)
    status = replace(status, replicas=replicas, remembered=remembered)
    (differences, subscription_errors), reported = await asyncio.gather(
        _differences(remoting, [each.address for each in replicas if each.serves]),
        _reports(remoting, status),
    )
    status = replace(
        status,
        differences=differences,
        subscription_errors=subscription_errors,
        reported=reported,
    )
    if status.denial:
        return status
    now_s = clock.monotonic()
    if (
        previous is not None
        and previous.agreement
        and worst(previous.agreement) is Level.GOOD
        and previous.leaders == status.leaders
        and now_s - previous.compared_s < AGREEMENT_VALID_S
    ):
        return replace(status, agreement=previous.agreement, compared_s=previous.compared_s)
    return replace(status, agreement=await _agreement(remoting, status), compared_s=now_s)


# --- private ------------------------------------------------------------------------------------


async def _agreement(remoting: RemotingClient, status: ClusterStatus) -> list[Finding]:
    """Compare the metadata of the broker groups, and that of the nameservers."""
    names = sorted({each.group for each in status.replicas})
    unrouted = await _tables(remoting, _responding(status.nameservers), WRITE_WIPED_NAMESPACE)
    warnings = [
        f"{name} gets no sends; empty it with `{command_line('broker-group retire', name)}` or "
        f"put it into service with `{command_line('broker-group add', name)}`"
        for name in names
        if any(name in table for table in unrouted.values())
    ]
    leaders = status.leaders
    found: dict[str, Metadata] = {}
    skipped: list[str] = []
    for name in status.groups if len(status.groups) > 1 else ():
        if name not in leaders:
            skipped.append(f"{name} was not compared: its leader is unknown")
            continue
        response = await _request(remoting, leaders[name], RequestCode.GET_METADATA)
        if isinstance(response, Command):
            found[name] = decode_body(response.body, Metadata)
        else:
            why = response or "its leader does not respond or runs an older version"
            skipped.append(f"{name} was not compared: {why}")
    order_topics = await _tables(remoting, _responding(status.nameservers), ORDER_TOPIC_NAMESPACE)
    return [
        *(each for each in compare_groups(found) if each.level is not Level.GOOD or not skipped),
        *compare_nameservers(order_topics),
        *compare_unrouted(unrouted, names, [name for name in found if found[name].is_retired]),
        *(Finding(kind=Kind.AGREEMENT, level=Level.WARNING, text=text) for text in warnings),
        *(unknown(Kind.AGREEMENT, text) for text in skipped),
    ]


async def _request(
    remoting: RemotingClient, address: str, code: RequestCode, ext: Ext = None
) -> Command | str | None:
    """Return the response, the text of an auth error, or None after any other failure."""
    try:
        return await _call(remoting, address, code, ext)
    except DLedgerError as error:
        return _denial(error) or None


async def _call(
    remoting: RemotingClient, address: str, code: RequestCode, ext: Ext = None
) -> Command:
    """Return a successful response, or raise `DLedgerError`."""
    response = await remoting.request(address, code, ext, timeout_s=TIMEOUT_S)
    if response.code != ResponseCode.SUCCESS:
        raise response_error(response, address)
    return response


def _denial(error: DLedgerError) -> str:
    """Return the text of an auth error, or "" for any other."""
    if isinstance(error, NotPermittedError):
        return error.remark
    return str(error) if isinstance(error, NotAdmittedError) else ""


def _refusal(error: DLedgerError) -> str:
    """Return the reason why a server refused the connection, or "" for any other error."""
    if isinstance(error, BrokerResponseError) and error.code == ResponseCode.SYSTEM_BUSY:
        return error.remark
    return ""


def _failed(server: Observation, error: DLedgerError) -> Observation:
    """Return the status of a server whose request has failed."""
    handshake = error.__cause__
    is_expired = isinstance(handshake, HandshakeError) and handshake.cause is Cause.EXPIRED
    return replace(server, denial=_denial(error), refusal=_refusal(error), is_expired=is_expired)


async def _ask_nameserver(
    remoting: RemotingClient, address: str
) -> tuple[Observation, Routes | None]:
    server = Observation(group="", address=address, table=None, known_as=f"nameserver {address}")
    code = RequestCode.GET_BROKER_CLUSTER_INFO
    try:
        response = await _call(remoting, address, code, {EXT_VERSION: "?"})
        brokers = decode_cluster_info(response.body).brokers
    except DLedgerError as error:
        return _failed(server, error), None
    if version := response.ext.get(EXT_VERSION):  # an older nameserver reports neither
        days = response.ext.get(EXT_CERTIFICATE_DAYS, "")
        server = replace(server, table={"programVersion": version, "certificateDaysLeft": days})
    return server, {name: data.addresses for name, data in brokers.items()}


def _unlisted_nameservers(replicas: Sequence[Observation], listed: Sequence[str]) -> list[str]:
    """Return the replicas' further nameservers, unless those may be `listed` under other names."""
    used = [{*each.nameservers} - {""} for each in replicas]
    distinct = [each for each in used if len(each) > len(listed) or not each.isdisjoint(listed)]
    return sorted(set[str]().union(*distinct).difference(listed))


def _replica_groups(
    known: Mapping[str, Routes | None], planned: Mapping[str, str]
) -> dict[str, str]:
    """Map each replica address from the nameservers or the plan to its broker group."""
    groups_by_address = {
        address: group
        for routes in known.values()
        for group, addresses in (routes or {}).items()
        for address in addresses.values()
    }
    return {**planned, **groups_by_address}


async def _observe_all(
    remoting: RemotingClient,
    groups_by_address: dict[str, str],
    clock: Clock,
    silent: Sequence[Observation] = (),
) -> list[Observation]:
    """Query the given replicas and any further members that they report, except `silent` ones."""
    observed = {each.address: each for each in silent}
    groups_by_address.update({each.address: each.group for each in silent})
    while missing := {a: group for a, group in groups_by_address.items() if a not in observed}:
        found = await asyncio.gather(*(_observe(remoting, g, a, clock) for a, g in missing.items()))
        for observation in found:
            observed[observation.address] = observation
            for address in _members(observation):
                groups_by_address.setdefault(address, observation.group)
    names = {a: name for each in observed.values() for a, name in _members(each).items()}
    sites = {(it.group, n): site for it in observed.values() for n, site in it.roles.sites.items()}
    found = [
        replace(observed[address], known_as=names.get(address, ""))
        for address in sorted(observed, key=lambda a: (groups_by_address[a], a))
    ]
    return [replace(each, site=sites.get((each.group, each.name), "")) for each in found]


async def _with_standbys(
    remoting: RemotingClient, plan: ClusterPlan, known: Sequence[Observation], clock: Clock
) -> list[Observation]:
    """Query the broker groups of which only standbys may be left, and add those that have some.

    No nameserver knows a standby, and one lists silent voters until their registrations expire.
    """
    groups = {each.group for each in known if each.is_responding}
    others = {it.address: it.broker_name for it in plan.replicas() if it.broker_name not in groups}
    silent = [each for each in known if each.group not in groups]
    found = await _observe_all(remoting, others, clock, silent)
    running = {each.group for each in found if each.roles.standbys}
    added = {each.address: each for each in found if each.group in running}
    return [*(each for each in known if each.address not in added), *added.values()]


async def _observe(remoting: RemotingClient, group: str, address: str, clock: Clock) -> Observation:
    began_s, at_ms = clock.monotonic(), clock.wall_ms()
    try:
        response = await _call(remoting, address, RequestCode.GET_BROKER_RUNTIME_INFO)
        table = decode_kv_table(response.body)
    except DLedgerError as error:
        return _failed(Observation(group=group, address=address, table=None), error)
    took_ms = (clock.monotonic() - began_s) * 1000
    settings = await _settings(remoting, address)
    return Observation(
        group=group,
        address=address,
        table=table,
        sampled_ms=at_ms + took_ms / 2,
        round_trip_ms=took_ms,
        settings={name: text for name, text in settings.items() if name in GROUP_SETTINGS},
        nameservers=settings.get("nameservers", "").split(";"),
    )


async def _settings(remoting: RemotingClient, address: str) -> dict[str, str]:
    """Return a replica's settings, or none if they cannot be read."""
    response = await _request(remoting, address, RequestCode.GET_BROKER_CONFIG)
    found = read_settings(response.body) if isinstance(response, Command) else {}
    if found.get("access.credentials", "None") != "None":
        found["access.credentials"] = "a file"  # the path may differ between hosts
    return found


def _members(observation: Observation) -> dict[str, str]:
    """Return the members that a replica reports for its broker group, as names by address."""
    return {address: name for name, address in member_addresses(observation.table or {}).items()}


async def _differences(
    remoting: RemotingClient, leaders: Sequence[str]
) -> tuple[dict[str, Members], list[str]]:
    """Return the consumer groups with inconsistent subscriptions, and any request errors."""
    code = RequestCode.GET_SUBSCRIPTION_DIFFERENCES
    responses = await asyncio.gather(*(_request(remoting, each, code) for each in leaders))
    found: dict[str, Members] = {}
    subscription_errors: list[str] = []
    for address, response in zip(leaders, responses, strict=True):
        if response is None:
            subscription_errors.append(f"{address} does not answer")
        elif isinstance(response, str):
            subscription_errors.append(f"{address} refuses: {response}")
        else:
            try:
                body = decode_differences(response.body)
            except DLedgerError as error:
                subscription_errors.append(f"{address} sent an invalid response: {error}")
                continue
            for group, members in body.groups.items():
                found[group] = {member.client_id: member.topics for member in members}
    return found, subscription_errors


async def _reports(remoting: RemotingClient, status: ClusterStatus) -> list[Finding]:
    """Return the findings of all leaders, each with the name of its broker group."""
    names, leaders = status.groups, status.leaders
    reports = await asyncio.gather(*(_report(remoting, leaders.get(name)) for name in names))
    return [
        msgspec.structs.replace(finding, text=f"{name}: {finding.text}")
        for name, findings in zip(names, reports, strict=True)
        for finding in findings
    ]


async def _report(remoting: RemotingClient, leader: str | None) -> list[Finding]:
    if leader is None:
        return [unknown(Kind.SENDS, "its topics were not checked: its leader is unknown")]

    async def ask(code: RequestCode, ext: Ext = None) -> bytes | None:
        response = await remoting.request(leader, code, ext, timeout_s=REPORT_TIMEOUT_S)
        if response.code == ResponseCode.REQUEST_CODE_NOT_SUPPORTED:
            return None
        if response.code != ResponseCode.SUCCESS:
            raise response_error(response, leader)
        return response.body

    found: list[Finding] = []
    try:
        if (body := await ask(RequestCode.GET_FINDINGS)) is not None:
            found += decode_body(body, list[Finding])
        else:
            text = "its leader runs an older version, which does not report all its limits"
            found.append(Finding(kind=Kind.SENDS, level=Level.WARNING, text=text))
        if body := await ask(RequestCode.GET_RETENTION_RISKS, {EXT_LOSSES_ONLY: "1"}):
            found += retention_findings(decode_retention_risks(body))
    except DLedgerError as error:
        found.append(unknown(Kind.SENDS, f"its topics were not checked: {error}"))
    return found


def _responding(nameservers: Mapping[str, Routes | None]) -> list[str]:
    return [address for address, routes in nameservers.items() if routes is not None]


async def _keys(
    remoting: RemotingClient, nameservers: Sequence[str], namespace: str
) -> frozenset[str]:
    """Return the keys that any nameserver has in a namespace of its key-value table."""
    tables = await _tables(remoting, nameservers, namespace)
    return frozenset(key for table in tables.values() for key in table)


async def _tables(
    remoting: RemotingClient, nameservers: Sequence[str], namespace: str
) -> dict[str, dict[str, str]]:
    """Return a namespace of the key-value table, from each nameserver that responds."""

    async def table(address: str) -> dict[str, str] | None:
        code, ext = RequestCode.GET_KVLIST_BY_NAMESPACE, {"namespace": namespace}
        with suppress(DLedgerError):
            response = await remoting.request(address, code, ext, timeout_s=TIMEOUT_S)
            if response.code == ResponseCode.QUERY_NOT_FOUND:
                return {}
            if response.code == ResponseCode.SUCCESS:
                return decode_kv_table(response.body)
        return None

    found = zip(nameservers, await asyncio.gather(*map(table, nameservers)), strict=True)
    return {address: each for address, each in found if each is not None}
