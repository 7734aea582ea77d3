"""A replica that has yet to replay its users does not call their secrets wrong."""

import json
import shutil
from unittest import mock

import pytest

from dledger.access.credentials import make_credentials, write_credentials
from dledger.codes import RequestCode, ResponseCode
from tests.integration.access.test_access import SECRET, SigningClient, log_in
from tests.support.brokers import InspectableBroker, TestClient, broker_group, ready_leader
from tests.support.waiting import until

pytestmark = pytest.mark.virtual_time


async def test_a_login_is_to_be_retried_until_the_log_is_applied(tmp_path):
    async def restart(name):
        brokers[name] = InspectableBroker(configs[name])
        await brokers[name].start()

    async def is_admitted():
        return (await log_in(client, "ann", SECRET)).code == ResponseCode.SUCCESS

    credentials, path = make_credentials("root"), tmp_path / "credentials.toml"
    write_credentials(path, credentials)
    async with broker_group(tmp_path, access={"credentials": str(path)}) as brokers:
        leader = await ready_leader(brokers)
        root = SigningClient(leader.address, "root", credentials.secret_key)
        user = json.dumps({"username": "ann", "password": SECRET}).encode()
        assert (await root.call(RequestCode.AUTH_CREATE_USER, {"username": "ann"}, user)).code == 0
        await root.close()
        configs, first = {name: each.config for name, each in brokers.items()}, leader.config
        for broker in brokers.values():
            await broker.crash()
        shutil.rmtree(first.data_directory / "state")
        await restart(first.replica_id)
        client = TestClient(brokers[first.replica_id].address)
        assert (await log_in(client, "ann", SECRET)).code == ResponseCode.SYSTEM_BUSY
        registration, nameserver = brokers[first.replica_id]._services.registrar, mock.AsyncMock()
        with mock.patch.object(registration, "_client", nameserver):
            await registration._send_users(mock.Mock(), is_needed=True, leads=False)
        nameserver.request.assert_not_called()  # a nameserver would call the secret wrong too
        for name in configs.keys() - {first.replica_id}:
            await restart(name)
        await until(is_admitted)
        authorizer = brokers[first.replica_id]._services.context.authorizer
        await until(lambda: not authorizer.is_replaying())  # the catalog's entries follow
        assert (await log_in(client, "ann", "wrong")).code == ResponseCode.NO_PERMISSION
        await client.close()
