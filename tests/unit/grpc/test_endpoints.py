"""Selection of route endpoints by gRPC client language, TLS and address type."""

import pytest

from broker.grpc.routes import RouteRequester, endpoints
from dledger.grpc import definitions_pb2 as pb
from dledger.grpc.codes import AddressScheme

CAME_BY = pb.Endpoints(
    scheme=AddressScheme.DOMAIN_NAME, addresses=[pb.Address(host="balancer", port=80)]
)
THREE = {2: "10.0.0.2:8081", 0: "10.0.0.3:8081", 1: "10.0.0.1:8081"}
LEADER_FIRST = ["10.0.0.3:8081", "10.0.0.1:8081", "10.0.0.2:8081"]


def addresses_for(
    addresses, language="JAVA", host="10.0.0.9", *, own=True, came_by=CAME_BY, tls=False
):
    found = endpoints(addresses, RouteRequester(language, host, came_by, tls), is_own_group=own)
    return found and [f"{address.host}:{address.port}" for address in found.addresses]


@pytest.mark.parametrize("language", ["CPP", "GO", "JAVA", "PYTHON", "RUST"])
def test_most_clients_get_all_replicas_and_the_leader_first(language):
    assert addresses_for(THREE, language) == LEADER_FIRST


@pytest.mark.parametrize("language", ["HTTP", "DOTNET", "", "COBOL"])
def test_other_clients_get_one_reachable_address(language):
    assert addresses_for(THREE, language) == ["balancer:80"]
    assert addresses_for(THREE, language, own=False) == LEADER_FIRST[:1]
    assert addresses_for(THREE, language, came_by=pb.Endpoints()) == LEADER_FIRST[:1]


def test_python_client_gets_one_address_over_tls():
    assert addresses_for(THREE, "PYTHON", tls=True) == ["balancer:80"]
    assert addresses_for(THREE, "PYTHON", tls=True, own=False) == LEADER_FIRST[:1]
    assert addresses_for(THREE, "JAVA", tls=True) == LEADER_FIRST


def test_host_names_are_never_returned_as_a_list():
    names = {0: "broker-0:8081", 1: "broker-1:8081"}
    assert addresses_for(names) == ["balancer:80"]
    assert addresses_for(names, own=False) == ["broker-0:8081"]
    assert addresses_for({0: "10.0.0.1:8081", 1: "broker-1:8081"}) == ["balancer:80"]


def test_loopback_is_for_the_same_machine_only():
    local = {0: "127.0.0.1:8081", 1: "127.0.0.1:8082"}
    assert addresses_for(local, host="127.0.0.1") == ["127.0.0.1:8081", "127.0.0.1:8082"]
    assert addresses_for(local) == ["balancer:80"]


def test_ipv6_hosts_are_bracketed_because_clients_append_the_port():
    found = endpoints({0: "[::1]:8081"}, RouteRequester("GO", "::1", CAME_BY), is_own_group=True)
    assert found is not None
    assert (found.scheme, found.addresses[0].host) == (AddressScheme.IPV6, "[::1]")


def test_broker_group_without_grpc_has_no_endpoints():
    assert addresses_for({}) is None
