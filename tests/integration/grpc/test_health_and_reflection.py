"""The broker's gRPC health and reflection services."""

import asyncio
import ssl

import pytest
from google.protobuf.descriptor_pb2 import FileDescriptorProto
from google.protobuf.descriptor_pool import DescriptorPool

from broker.grpc import health
from broker.grpc.listener import SERVICE_NAME
from broker.monitoring.readiness import Health
from dledger.access.credentials import make_credentials, write_credentials
from dledger.grpc.calls import GrpcError, GrpcStatus
from dledger.grpc.health_pb2 import HealthCheckRequest, HealthCheckResponse
from dledger.grpc.reflection_pb2 import ServerReflectionRequest, ServerReflectionResponse
from jepsen_tests.grpc_client import connect
from tests.integration.grpc.test_access import SECRET, admin_of, create_user, signed
from tests.support.brokers import single_broker

pytestmark = pytest.mark.virtual_time

CHECK, WATCH = "/grpc.health.v1.Health/Check", "/grpc.health.v1.Health/Watch"
REFLECTION = "/grpc.reflection.v1.ServerReflection/ServerReflectionInfo"
SERVING, NOT_SERVING = HealthCheckResponse.SERVING, HealthCheckResponse.NOT_SERVING


class ToolClient:
    """A client for the health and reflection services."""

    def __init__(self, connection):
        self.connection = connection
        self.metadata = {}

    async def ask(self, path, message, answer_type):
        answers = await self.connection.call(path, message.SerializeToString(), self.metadata, 20.0)
        return [answer_type.FromString(each) for each in answers]

    async def status(self, service):
        request = HealthCheckRequest(service=service)
        [answer] = await self.ask(CHECK, request, HealthCheckResponse)
        return answer.status

    async def reflect(self, path=REFLECTION, **question):
        request = ServerReflectionRequest(**question)
        [answer] = await self.ask(path, request, ServerReflectionResponse)
        assert answer.original_request == request
        return answer

    async def file(self, symbol):
        answer = await self.reflect(file_containing_symbol=symbol)
        [data] = answer.file_descriptor_response.file_descriptor_proto
        return FileDescriptorProto.FromString(data)

    async def close(self):
        self.connection.close()
        await self.connection.wait_closed()


async def tool(broker, context=None):
    return ToolClient(await connect("127.0.0.1", broker.grpc_port, context=context))


async def test_health_service_reports_liveness_and_readiness(tmp_path, monkeypatch):
    state = {"why": ""}

    async def why_not(_self):
        return state["why"]

    monkeypatch.setattr(Health, "why_not_ready", why_not)
    monkeypatch.setattr(health, "CHECK_INTERVAL_S", 0.02)
    async with single_broker(tmp_path, grpc_port=0) as (broker, _):
        tool_client = await tool(broker)
        assert await tool_client.status("") == await tool_client.status(SERVICE_NAME) == SERVING
        watch = tool_client.connection.begin(WATCH)
        watch.write(HealthCheckRequest(service=SERVICE_NAME).SerializeToString())
        watch.half_close()
        async with asyncio.timeout(20):
            assert HealthCheckResponse.FromString(await anext(watch)).status == SERVING
            state["why"] = "the group has no leader"
            assert HealthCheckResponse.FromString(await anext(watch)).status == NOT_SERVING
            assert await tool_client.status(SERVICE_NAME) == NOT_SERVING
            assert await tool_client.status("") == SERVING  # no leader is no reason to restart
            state["why"] = ""
            assert HealthCheckResponse.FromString(await anext(watch)).status == SERVING
        watch.cancel()
        with pytest.raises(GrpcError, match="unknown service other") as caught:
            await tool_client.status("other")
        assert caught.value.status == GrpcStatus.NOT_FOUND
        for message in (b"\xff", b"\x0a\x05a"):
            with pytest.raises(GrpcError, match="malformed"):
                await tool_client.connection.call(CHECK, message)
        await tool_client.close()


async def test_reflection_describes_all_services(tmp_path):
    async with single_broker(tmp_path, grpc_port=0) as (broker, _):
        tool_client = await tool(broker)
        listed = (await tool_client.reflect(list_services="*")).list_services_response.service
        names = [service.name for service in listed]
        assert names == [
            SERVICE_NAME,
            "grpc.health.v1.Health",
            "grpc.reflection.v1.ServerReflection",
            "grpc.reflection.v1alpha.ServerReflection",
        ]
        older = REFLECTION.replace("v1", "v1alpha")
        assert (await tool_client.reflect(older, list_services="")).list_services_response.service
        pool = DescriptorPool()
        for name in names:
            pool.Add(await tool_client.file(name))
        service = pool.FindServiceByName(SERVICE_NAME)
        assert len(service.methods) == 17
        streams = {each.name for each in service.methods if each.server_streaming}
        assert streams == {"ReceiveMessage", "PullMessage", "Telemetry"}
        receive = service.methods_by_name["ReceiveMessage"]
        assert receive.output_type.full_name == "apache.rocketmq.v2.ReceiveMessageResponse"
        file = await tool_client.file("apache.rocketmq.v2.Message.UserPropertiesEntry")
        again = await tool_client.reflect(file_by_filename=file.name)
        [data] = again.file_descriptor_response.file_descriptor_proto
        assert FileDescriptorProto.FromString(data) == file
        none = await tool_client.reflect(all_extension_numbers_of_type="apache.rocketmq.v2.Message")
        assert none.all_extension_numbers_response.base_type_name == "apache.rocketmq.v2.Message"
        for question in ({"file_containing_symbol": "a.B"}, {"file_by_filename": "a.proto"}, {}):
            answer = await tool_client.reflect(**question)
            assert answer.error_response.error_code == GrpcStatus.NOT_FOUND
        await tool_client.close()


async def test_reflection_requires_authentication_but_health_does_not(tmp_path):
    credentials = make_credentials("root")
    path = tmp_path / "credentials.toml"
    write_credentials(path, credentials)
    context = ssl.create_default_context()
    context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
    access = {"credentials": str(path)}
    async with single_broker(tmp_path, grpc_port=0, access=access) as (broker, _):
        admin = await admin_of(broker, credentials)
        await create_user(admin, "ann", ("Topic:t", "Pub"))
        tool_client = await tool(broker, context)
        assert await tool_client.status(SERVICE_NAME) == SERVING
        for metadata in ({}, signed("ann", "wrong"), signed("nobody")):
            tool_client.metadata = metadata
            with pytest.raises(GrpcError) as caught:
                await tool_client.reflect(list_services="")
            assert caught.value.status == GrpcStatus.UNAUTHENTICATED
        tool_client.metadata = signed("ann", SECRET)
        assert (await tool_client.reflect(list_services="")).list_services_response.service
        await tool_client.close()
        await admin.close()
