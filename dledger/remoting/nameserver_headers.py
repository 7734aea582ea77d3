"""Typed headers of nameserver requests. See `headers` for the conventions."""

from __future__ import annotations

from msgspec import Struct, field

from dledger.codes import EXT_ORIGIN
from dledger.remoting.headers import Int32, Int64


class RegisterBrokerHeader(Struct, kw_only=True):
    """Header of REGISTER_BROKER. The attributes below are dledger extensions.

    Attributes:
        term: Raft term. The registration with the highest term gets broker id 0.
        shared_address: Additional client address on which the current leader listens.
        has_users: Whether the broker authenticates clients. None if it does not report this.
        incarnation: Id of the replica's process, which changes at every start.
        number: Sequence number of the registration since the process started. A registration
            that arrives after a newer one is refused.
        is_fenced: Whether the broker group has stored that it was forgotten. Only a leader that can
            store this reports it.
        is_retired: Whether it has stored that it is retired. Only a leader reports this.
        fence_id: The ID of its current or latest fence, if any.
        origin: The broker group's encoded origin, after a restore or a forced switch.
    """

    broker_name: str = field(name="brokerName")
    broker_address: str = field(name="brokerAddr")
    cluster_name: str = field(name="clusterName")
    ha_server_address: str = field(name="haServerAddr", default="")
    broker_id: Int64 = field(name="brokerId")
    heartbeat_timeout_ms: Int64 | None = field(name="heartbeatTimeoutMillis", default=None)
    enable_acting_master: bool | None = field(name="enableActingMaster", default=None)
    compressed: bool = False
    body_crc32: Int64 = field(name="bodyCrc32", default=0)
    term: Int64 = field(name="dlTerm", default=0)
    shared_address: str = field(name="dlSharedAddress", default="")
    has_users: bool | None = field(name="dlHasUsers", default=None)
    incarnation: Int64 = field(name="dlLife", default=0)
    number: Int64 = field(name="dlNumber", default=0)
    is_fenced: bool | None = field(name="dlFenced", default=None)
    is_retired: bool | None = field(name="dlRetired", default=None)
    fence_id: Int64 | None = field(name="dlFenceId", default=None)
    origin: str | None = field(name=EXT_ORIGIN, default=None)


class RegisterBrokerResponse(Struct, kw_only=True):
    """Response to REGISTER_BROKER, with the broker group's leader as known to the nameserver.

    Attributes:
        takes_changes: Whether the next registration may contain only the changes since this
            registration (dledger extension).
        knows_users: Whether the nameserver has the broker group's users, or None if it does not
            need them (dledger extension).
        tombstone: The broker group's tombstone, if it was forgotten (dledger extension).
    """

    ha_server_address: str = field(name="haServerAddr", default="")
    master_address: str = field(name="masterAddr", default="")
    takes_changes: bool = field(name="dlTakesChanges", default=False)
    knows_users: bool | None = field(name="dlKnowsUsers", default=None)
    tombstone: str | None = field(name="dlTombstone", default=None)


class PutUsersHeader(Struct, kw_only=True):
    """PUT_USERS: a replica sends its broker group's users to a nameserver."""

    broker_name: str = field(name="brokerName")
    broker_address: str = field(name="brokerAddr")


class UnregisterBrokerHeader(Struct, kw_only=True):
    """Header of UNREGISTER_BROKER.

    `incarnation` identifies the replica's process. A registration made by another process, for
    example after a restart, is not removed.
    """

    broker_name: str = field(name="brokerName")
    broker_address: str = field(name="brokerAddr")
    cluster_name: str = field(name="clusterName", default="")
    broker_id: Int64 = field(name="brokerId", default=0)
    incarnation: Int64 = field(name="dlLife", default=0)


class GetRouteHeader(Struct, kw_only=True):
    """Header of GET_ROUTEINFO_BY_TOPIC.

    `own_addresses` (dledger extension) requests each replica's own address instead of the
    `shared_address` that moves with the leader.
    """

    topic: str
    accept_standard_json_only: bool = field(name="acceptStandardJsonOnly", default=False)
    own_addresses: bool = field(name="dlOwnAddresses", default=False)


class GetTopicsByClusterHeader(Struct, kw_only=True):
    """Header of the GET_TOPICS_BY_CLUSTER request."""

    cluster: str


class DeleteTopicInNameserverHeader(Struct, kw_only=True):
    """Header of the DELETE_TOPIC_IN_NAMESRV request."""

    topic: str
    cluster_name: str = field(name="clusterName", default="")


class PutKvConfigHeader(Struct, kw_only=True):
    """Header of the PUT_KV_CONFIG request."""

    namespace: str
    key: str
    value: str


class GetKvConfigHeader(Struct, kw_only=True):
    """Header of the GET_KV_CONFIG request."""

    namespace: str
    key: str


class GetKvConfigResponse(Struct, kw_only=True):
    """Response to GET_KV_CONFIG: the value of the requested key."""

    value: str


class DeleteKvConfigHeader(Struct, kw_only=True):
    """Header of the DELETE_KV_CONFIG request."""

    namespace: str
    key: str


class GetKvListHeader(Struct, kw_only=True):
    """Header of the GET_KVLIST_BY_NAMESPACE request."""

    namespace: str


class BrokerHeartbeatHeader(Struct, kw_only=True):
    """Header of the BROKER_HEARTBEAT request."""

    cluster_name: str = field(name="clusterName")
    broker_address: str = field(name="brokerAddr")
    broker_name: str = field(name="brokerName")
    broker_id: Int64 | None = field(name="brokerId", default=None)
    heartbeat_timeout_ms: Int64 | None = field(name="heartbeatTimeoutMills", default=None)
    epoch: Int64 | None = None
    offset_max: Int64 | None = field(name="maxOffset", default=None)
    confirm_offset: Int64 | None = field(name="confirmOffset", default=None)
    election_priority: Int64 | None = field(name="electionPriority", default=None)


class GetBrokerMemberGroupHeader(Struct, kw_only=True):
    """Header of the GET_BROKER_MEMBER_GROUP request."""

    cluster_name: str = field(name="clusterName")
    broker_name: str = field(name="brokerName")


class QueryDataVersionHeader(Struct, kw_only=True):
    """Header of the QUERY_DATA_VERSION request."""

    broker_name: str = field(name="brokerName")
    broker_address: str = field(name="brokerAddr")
    cluster_name: str = field(name="clusterName", default="")
    broker_id: Int64 = field(name="brokerId", default=0)


class QueryDataVersionResponse(Struct, kw_only=True):
    """Response to QUERY_DATA_VERSION: whether the broker should register again."""

    changed: bool


class WritePermissionHeader(Struct, kw_only=True):
    """WIPE_WRITE_PERM_OF_BROKER and ADD_WRITE_PERM_OF_BROKER."""

    broker_name: str = field(name="brokerName")


class WipeWritePermissionResponse(Struct, kw_only=True):
    """Number of the broker's topics whose write permission was removed."""

    topic_count: Int32 = field(name="wipeTopicCount")


class AddWritePermissionResponse(Struct, kw_only=True):
    """Number of the broker's topics whose write permission was restored."""

    topic_count: Int32 = field(name="addTopicCount")
