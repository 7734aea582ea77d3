"""Constants of the RocketMQ remoting protocol: request and response codes, flags and limits.

Source: apache/rocketmq `RequestCode`, `ResponseCode`, `RemotingSysResponseCode`, `MQVersion`,
`MessageSysFlag`, `PullSysFlag`, `PermName`. The values are RocketMQ's; some names differ.
"""

from __future__ import annotations

from enum import IntEnum, IntFlag, StrEnum

# The announced version. 5.x clients enable SQL filters and standard JSON above 401.
PROTOCOL_VERSION = 477
LANGUAGE = "PYTHON"


class RequestCode(IntEnum):
    """The operation of a request."""

    SEND_MESSAGE = 10
    PULL_MESSAGE = 11
    QUERY_MESSAGE = 12
    QUERY_CONSUMER_OFFSET = 14
    UPDATE_CONSUMER_OFFSET = 15
    UPDATE_AND_CREATE_TOPIC = 17
    UPDATE_AND_CREATE_TOPICS = 18
    GET_ALL_TOPIC_CONFIG = 21
    UPDATE_BROKER_CONFIG = 25
    GET_BROKER_CONFIG = 26
    GET_BROKER_RUNTIME_INFO = 28
    SEARCH_OFFSET_BY_TIMESTAMP = 29
    GET_MAX_OFFSET = 30
    GET_MIN_OFFSET = 31
    GET_EARLIEST_MESSAGE_STORE_TIME = 32
    VIEW_MESSAGE_BY_ID = 33
    HEART_BEAT = 34
    UNREGISTER_CLIENT = 35
    CONSUMER_SEND_MESSAGE_BACK = 36
    END_TRANSACTION = 37
    GET_CONSUMER_LIST_BY_GROUP = 38
    CHECK_TRANSACTION_STATE = 39
    NOTIFY_CONSUMER_IDS_CHANGED = 40
    LOCK_BATCH_MQ = 41
    UNLOCK_BATCH_MQ = 42
    GET_ALL_CONSUMER_OFFSET = 43
    CHECK_CLIENT_CONFIG = 46
    PUT_KV_CONFIG = 100
    GET_KV_CONFIG = 101
    DELETE_KV_CONFIG = 102
    REGISTER_BROKER = 103
    UNREGISTER_BROKER = 104
    GET_ROUTEINFO_BY_TOPIC = 105
    GET_BROKER_CLUSTER_INFO = 106
    UPDATE_AND_CREATE_SUBSCRIPTION_GROUP = 200
    GET_ALL_SUBSCRIPTION_GROUP_CONFIG = 201
    GET_TOPIC_STATS_INFO = 202
    GET_CONSUMER_CONNECTION_LIST = 203
    GET_PRODUCER_CONNECTION_LIST = 204
    WIPE_WRITE_PERM_OF_BROKER = 205
    GET_ALL_TOPIC_LIST_FROM_NAMESERVER = 206
    DELETE_SUBSCRIPTION_GROUP = 207
    GET_CONSUME_STATS = 208
    DELETE_TOPIC_IN_BROKER = 215
    DELETE_TOPIC_IN_NAMESRV = 216
    REGISTER_TOPIC_IN_NAMESRV = 217
    GET_KVLIST_BY_NAMESPACE = 219
    RESET_CONSUMER_CLIENT_OFFSET = 220
    GET_CONSUMER_STATUS_FROM_CLIENT = 221
    INVOKE_BROKER_TO_RESET_OFFSET = 222
    INVOKE_BROKER_TO_GET_CONSUMER_STATUS = 223
    GET_TOPICS_BY_CLUSTER = 224
    UPDATE_AND_CREATE_SUBSCRIPTION_GROUPS = 225
    QUERY_TOPIC_CONSUME_BY_WHO = 300
    QUERY_CONSUME_TIME_SPAN = 303
    GET_SYSTEM_TOPIC_LIST_FROM_NAMESERVER = 304
    GET_SYSTEM_TOPIC_LIST_FROM_BROKER = 305
    GET_CONSUMER_RUNNING_INFO = 307
    CONSUME_MESSAGE_DIRECTLY = 309
    SEND_MESSAGE_V2 = 310
    UPDATE_NAMESERVER_CONFIG = 318
    GET_NAMESERVER_CONFIG = 319
    CLONE_GROUP_OFFSET = 314
    VIEW_BROKER_STATS_DATA = 315
    GET_BROKER_CONSUME_STATS = 317
    SEND_BATCH_MESSAGE = 320
    QUERY_CONSUME_QUEUE = 321
    QUERY_DATA_VERSION = 322
    SEND_REPLY_MESSAGE = 324
    SEND_REPLY_MESSAGE_V2 = 325
    PUSH_REPLY_MESSAGE_TO_CLIENT = 326
    ADD_WRITE_PERM_OF_BROKER = 327
    GET_ALL_PRODUCER_INFO = 328
    QUERY_TOPICS_BY_CONSUMER = 343
    QUERY_SUBSCRIPTION_BY_CONSUMER = 345
    GET_TOPIC_CONFIG = 351
    GET_SUBSCRIPTION_GROUP_CONFIG = 352
    LITE_PULL_MESSAGE = 361
    RECALL_MESSAGE = 370
    QUERY_ASSIGNMENT = 400
    SET_MESSAGE_REQUEST_MODE = 401
    GET_BROKER_MEMBER_GROUP = 901
    BROKER_HEARTBEAT = 904
    AUTH_CREATE_USER = 3001
    AUTH_UPDATE_USER = 3002
    AUTH_DELETE_USER = 3003
    AUTH_GET_USER = 3004
    AUTH_LIST_USER = 3005
    AUTH_CREATE_ACL = 3006
    AUTH_UPDATE_ACL = 3007
    AUTH_DELETE_ACL = 3008
    AUTH_GET_ACL = 3009
    AUTH_LIST_ACL = 3010
    UPDATE_AND_CREATE_STATIC_TOPIC = 513
    DELETE_TOPIC_IN_BROKER_LIST = 5002
    DELETE_SUBSCRIPTION_GROUP_LIST = 5003
    POP_MESSAGE = 200050
    ACK_MESSAGE = 200051
    PEEK_MESSAGE = 200052
    CHANGE_MESSAGE_INVISIBLETIME = 200053
    NOTIFICATION = 200054
    POLLING_INFO = 200055
    POP_LITE_MESSAGE = 200070
    LITE_SUBSCRIPTION_CTL = 200071
    NOTIFY_UNSUBSCRIBE_LITE = 200073
    GET_BROKER_LITE_INFO = 200074
    GET_PARENT_TOPIC_INFO = 200075
    GET_LITE_TOPIC_INFO = 200076
    GET_LITE_CLIENT_INFO = 200077
    GET_LITE_GROUP_INFO = 200078
    TRIGGER_LITE_DISPATCH = 200079
    BATCH_ACK_MESSAGE = 200151
    # dledger extensions, numbered well apart from RocketMQ's codes.
    TRANSFER_LEADER = 30_001
    ADD_REPLICA = 30_002
    REMOVE_REPLICA = 30_003
    GET_REPLICAS = 30_004
    HOLD_COMMITS = 30_005
    GET_REPLICA_STATE = 30_006
    SWITCH_SITE = 30_007
    FORCE_SWITCH = 30_008
    REJOIN_REPLICA = 30_009
    TRUST_OFFSETS = 30_010
    SUPERSEDE_SWITCH = 30_011
    GET_EXPORTS = 30_020
    READ_EXPORT = 30_021
    SETTLE_EXPORT = 30_022
    GET_SUBSCRIPTION_DIFFERENCES = 30_060
    LOCATE_MESSAGE = 30_061
    PASS_TO_PRODUCER = 30_062
    KEEP_POPPED = 30_070
    BURY_POPPED = 30_071
    RELEASE_POPPED = 30_072
    CHANGE_BINDINGS = 30_073
    CHANGE_LEASES = 30_074
    DELETE_QUEUE = 30_075
    ACKS_CONFIRMED = 30_076  # from a broker to a client
    AUTHENTICATE = 30_080
    PUT_USERS = 30_081
    GET_BACKLOGS = 30_090
    GET_BACKLOG = 30_091
    LIST_TIMERS = 30_092
    LIST_HALVES = 30_093
    FIND_MESSAGES = 30_094
    LIST_LITE_TOPICS = 30_095
    PURGE_LITE_TOPIC = 30_096
    DELETE_DEAD_LETTERS = 30_144
    GET_RETENTION_RISKS = 30_145
    GET_TOPIC_GROUPS = 30_146
    RELEASE_TOPIC = 30_147
    ADD_TOPIC_GROUPS = 30_148
    EXCHANGE_TOPIC_GROUPS = 30_149  # of version 0.3, which falls back to GET_METADATA
    GET_METADATA = 30_150
    COPY_USERS = 30_151
    IMPORT_USERS = 30_152
    GET_REMAINING_MESSAGES = 30_153
    MOVE_MESSAGES = 30_154
    IMPORT_MESSAGES = 30_155
    GET_TIMER_CHECKSUMS = 30_156
    UNFENCE = 30_157
    SET_RETIRED = 30_158
    ADOPT_TOPIC_GROUPS = 30_159
    GET_GROUP_FILTER = 30_160
    SET_GROUP_FILTER = 30_161
    REPORT_GROUP_MEMBER = 30_162
    SEND_DEDUPLICATED = 30_166
    ACK_AND_SEND = 30_167
    JOIN_DEDUP_PEERS = 30_168
    FIND_DEDUP_IDS = 30_169
    REMOVE_DEDUP_PEER = 30_170
    COPY_DEDUP_IDS = 30_171
    IMPORT_DEDUP_IDS = 30_172
    ACK_AND_FORWARD = 30_180
    FORWARD_OUTPUTS = 30_181
    GET_BLOCKED_OUTPUTS = 30_182
    DROP_BLOCKED_OUTPUTS = 30_183
    GET_SUBSCRIPTION_TIME = 30_184
    GET_LOCAL_SUBSCRIPTION_TIME = 30_185
    MOVE_RETRIES = 30_186
    BATCH_ACK_AND_SEND = 30_195
    PREPARE_DEDUP_HOMES = 30_196
    TRACK_ISOLATED_DELIVERY = 30_230
    SET_TEAM = 30_245
    DELETE_TEAM = 30_246
    GET_TEAMS = 30_247
    GET_FINDINGS = 30_250
    GET_DISK_USAGE = 30_251
    GET_DUPLICATES = 30_260
    FIND_LITE_TOPIC = 30_261
    READ_LITE_TOPIC = 30_262
    RANK_LITE_LAGS = 30_263
    GET_JOBS = 30_270
    CHANGE_JOBS = 30_271
    REPORT_FAILURE = 30_272
    TRANSLATE_OFFSET = 30_290
    CATALOG_STATUS = 30_300
    FETCH_CATALOG = 30_301
    CHANGE_CATALOG = 30_302
    GET_CATALOG = 30_303
    MOVE_CATALOG = 30_304
    JOIN_CATALOG = 30_305
    EXCHANGE_FACTS = 30_306
    APPLY_MISSED_DELETION = 30_307


class ResponseCode(IntEnum):
    """The status of a response."""

    SUCCESS = 0
    SYSTEM_ERROR = 1
    SYSTEM_BUSY = 2
    REQUEST_CODE_NOT_SUPPORTED = 3
    FLUSH_DISK_TIMEOUT = 10
    SLAVE_NOT_AVAILABLE = 11
    FLUSH_SLAVE_TIMEOUT = 12
    MESSAGE_ILLEGAL = 13
    SERVICE_NOT_AVAILABLE = 14
    VERSION_NOT_SUPPORTED = 15
    NO_PERMISSION = 16
    TOPIC_NOT_EXIST = 17
    TOPIC_EXIST_ALREADY = 18
    PULL_NOT_FOUND = 19
    PULL_RETRY_IMMEDIATELY = 20
    PULL_OFFSET_MOVED = 21
    QUERY_NOT_FOUND = 22
    SUBSCRIPTION_PARSE_FAILED = 23
    SUBSCRIPTION_NOT_EXIST = 24
    SUBSCRIPTION_NOT_LATEST = 25
    SUBSCRIPTION_GROUP_NOT_EXIST = 26
    INVALID_PARAMETER = 29
    CONSUMER_NOT_ONLINE = 206
    CONSUME_MESSAGE_TIMEOUT = 207
    NO_MESSAGE = 208
    POLLING_FULL = 209
    POLLING_TIMEOUT = 210
    FLOW_CONTROL = 215
    ILLEGAL_OPERATION = 604
    LMQ_QUOTA_EXCEEDED = 2017  # too many lite topics
    LITE_SUBSCRIPTION_QUOTA_EXCEEDED = 2018
    USER_NOT_EXIST = 3001


class CommandFlag(IntFlag):
    """Bits of a command's `flag` field."""

    RESPONSE = 1
    ONEWAY = 2


class MessageFlag(IntFlag):
    """Bits of a stored message's `sysFlag`."""

    COMPRESSED = 0x001
    MULTI_TAGS = 0x002
    TRANSACTION_PREPARED = 0x004
    TRANSACTION_COMMIT = 0x008
    TRANSACTION_ROLLBACK = 0x00C
    BORN_HOST_V6 = 0x010
    STORE_HOST_V6 = 0x020
    COMPRESSION_LZ4 = 0x100
    COMPRESSION_ZSTD = 0x200
    COMPRESSION_ZLIB = 0x300
    COMPRESSION_MASK = 0x700


class PullFlag(IntFlag):
    """Bits of a pull request's `sysFlag`."""

    COMMIT_OFFSET = 1
    SUSPEND = 2
    SUBSCRIPTION = 4
    CLASS_FILTER = 8
    LITE_PULL = 16


class Permission(IntFlag):
    """Permission bits of a topic."""

    INHERIT = 1
    WRITE = 2
    READ = 4
    PRIORITY = 8


class Refusal(StrEnum):
    """The reasons for a refusal that clients act on and that the response code does not tell."""

    NO_SUCH_QUEUE = "no-such-queue"
    BATCH_OVER_QUOTA = "batch-over-quota"
    TIMERS_FULL = "timers-full"
    DELAY_IN_BATCH = "delay-in-batch"  # the broker takes delayed messages only one by one
    BACKLOG_FULL = "backlog-full"  # by the topic's limit, or by the disk's share for kept topics
    BACKLOG_NEARLY_FULL = "backlog-nearly-full"  # a smaller send may fit
    MESSAGE_GONE = "message-gone"  # the message to redeliver is no longer stored
    REPLY_NOT_DELIVERED = "reply-not-delivered"
    LITE_GROUP = "lite-group"  # it reads no retry topic, but the parent honors `ONLY_FOR_GROUP`
    TEAM_COUNT = "team-count"  # the quota of topics or groups, not a missing permission
    BOUND_QUEUE_FULL = "bound-queue-full"  # the exchange still takes messages for other queues
    RETIRED = "retired"  # the broker group stores no new messages
    ID_UNAVAILABLE = "id-unavailable"  # a broker group that only some ids need does not respond
    PROTECTED = "protected"  # the topic may not be deleted or purged
    NO_CATALOG_OWNER = "no-catalog-owner"  # a change for the whole cluster must wait for it


# dledger's extension fields, which other implementations ignore.
#
# EXT_NO_FORWARD: do not forward the request; respond with a definite "not leader" error and the
# leader's address.
# EXT_FORWARDED: the request was already forwarded once and must not be forwarded again.
# EXT_BORN_HOST: the address of the client whose send, pull or offset commit was forwarded.
# EXT_OUTCOME: set on an error response. OUTCOME_REFUSED means that the operation did not and will
# not take effect; OUTCOME_UNKNOWN means that it still may.
# EXT_REFUSAL: the `Refusal` of an error response, if clients need more than its code.
# EXT_ADVISED_COUNT: with `Refusal.BATCH_OVER_QUOTA`, the number of messages to send in one batch.
# EXT_PRODUCER_ID, EXT_SEQUENCE: make a send idempotent. The id has 16 hex digits. The sequence is
# the producer's number, in that queue, of the request's first message.
# EXT_DEDUPLICATED: set on the response to an idempotent send; "1" for a duplicate, otherwise "0".
# EXT_UNFINISHED: the pulling member is still processing messages from the queue.
# EXT_ONLY: makes an offset commit conditional. ONLY_FIRST requires that there is no committed
# offset; ONLY_HIGHER also accepts a lower committed offset.
# EXT_BY_HAND: an operator sends this commit, so it is refused instead of ignored during a reset.
# EXT_COPY: the topic or consumer group comes from another broker group. If an administrator says
# so, no team quota refuses it.
# EXT_KEPT: the offset that remains committed when a conditional commit has no effect.
# EXT_OFFSET_EPOCH: rises with each reset of a group's offset in a queue. A client reads it with the
# offset and repeats it in its pulls and commits, which a later reset then fences.
# EXT_OWN_START: this pull or commit is not that of a push consumer with a group's offset. After a
# forced switch, the broker therefore needs no heartbeat to find a safe offset for it.
# EXT_WALL_MS: the broker's wall time, in the response to GET_MAX_OFFSET.
# EXT_LINGER_MS: how long acknowledgements may wait to share a log entry with others.
# EXT_EXTEND_IF_BLOCKED: extend this lease while the connection is open but silent.
# EXT_GIVEN_BACK: in a pop, asks for this field. In the response, lists the messages that their last
# consumer gave back, as "queue:offset" separated by commas. Other redeliveries may follow a crash.
# EXT_CRASHES: in a pop, the consumer isolates suspects. In the response, lists the messages whose
# last leases expired, as "queue:offset:crash_count:last_attempts": see `DeliveryState`.
# EXT_ATTEMPT: the `Outcome` in a change of one lease. EXT_TRACEBACK: that of a message sent back.
# EXT_RENEWAL: this lease change may keep the receipt handle. It then returns the same pop time.
# EXT_OUTPUT: a running task makes this send. It may use the outputs' share of the disk, and no
# backlog limit refuses it. In a creation: tasks need the topic or group, even beyond a quota.
# EXT_DELAYED: each message of this send has its own delay or delivery time, and waits as a timer
# even if that time has passed. A retry therefore finds the first attempt in the same queue.
# EXT_DUE_MS: in the response to such a batch, the due time of each message, separated by commas.
# EXT_WITHHELD: in a response without messages, why the next one waits for another consumer.
# EXT_STOCK: a pop may share its run with others. With STOCK_AHEAD, it also accepts a shorter lease.
# EXT_ACKS: the acknowledgements that a pop carries; in ACKS_CONFIRMED, the IDs of committed ones.
# EXT_ID_QUERY: the `IdQuery` of FIND_DEDUP_IDS, as JSON.
# EXT_CAPABILITIES: in a pop, asks for this field. In the response, lists optional request codes.
EXT_STOCK, STOCK_SHARED, STOCK_AHEAD = "dlStock", "shared", "ahead"
EXT_ID_QUERY = "dlIdQuery"
EXT_ACKS = "dlAcks"
EXT_CAPABILITIES = "dlCapabilities"
EXT_WITHHELD = "dlWithheld"
EXT_NARROWER = "dlNarrower"  # with a member list: those left out because of their filters
EXT_MAY_WIDEN = "dlMayWiden"  # in a heartbeat: a wider filter is meant to widen the group's
EXT_NO_FORWARD = "dlNoForward"
EXT_FORWARDED = "dlForwarded"
EXT_BORN_HOST = "dlBornHost"
EXT_LANGUAGE = "dlLanguage"  # the client's, in a forwarded request
EXT_OUTCOME = "dlOutcome"
EXT_REFUSAL = "dlRefusal"
EXT_ADVISED_COUNT = "dlAdvisedCount"
EXT_LEADER_ADDRESS = "dlLeader"
EXT_TERM = "dlTerm"
EXT_PRODUCER_ID = "dlProducerId"
EXT_SEQUENCE = "dlSequence"
EXT_DEDUPLICATED = "dlDeduplicated"
EXT_UNFINISHED = "dlUnfinished"
EXT_ONLY = "dlOnly"
ONLY_FIRST, ONLY_HIGHER = "first", "higher"
EXT_BY_HAND = "dlByHand"
EXT_COPY = "dlCopy"
EXT_KEPT = "dlKept"
EXT_MISSED_BY = "dlMissedBy"  # the broker groups for which to record a deletion, joined by commas
EXT_CLAIM = "dlClaim"  # a push consumer queries an offset because it now owns the queue
EXT_OFFSET_EPOCH = "dlOffsetEpoch"
EXT_OWN_START = "dlOwnStart"
EXT_ORIGIN = "dlOrigin"  # a broker group's origin, in a registration and in its refusal
EXT_NO_BROKERS = "dlNoBrokers"  # in a nameserver's response: no broker is registered with it
EXT_GENERATIONS = "dlGenerations"  # in a nameserver's response: those of the listed broker groups
EXT_VERSION = "dlVersion"  # asks a nameserver for its version and certificate, and has the former
EXT_CERTIFICATE_DAYS = "dlCertificateDays"  # until the nameserver's certificate or CA expires
EXT_WALL_MS = "dlWallMs"
EXT_LINGER_MS = "dlPatienceMs"
# In a pop: an ID. In POLLING_INFO: ends the connection's waiting pop with that ID. In the response
# to that, or to a pop without messages: says that the broker supports this.
EXT_POP_ID = "dlPopId"
EXT_EXTEND_IF_BLOCKED = "dlExtendIfBlocked"
EXT_GIVEN_BACK = "dlGivenBack"
EXT_CRASHES = "dlCrashes"
EXT_ATTEMPT = "dlAttempt"
EXT_TRACEBACK = "dlTraceback"
EXT_DEAD = "dlDead"  # the message that was sent back has become a dead letter
EXT_RENEWAL = "dlRenewal"
EXT_OUTPUT = "dlOutput"
# Of a topic's creation: a program declares it on first use. As with a send, a deleted topic returns
# with its settings, and an existing one stays as it is.
EXT_DECLARED = "dlDeclared"
# Of GET_BROKER_CONFIG: check the changes in the body as UPDATE_BROKER_CONFIG would, and respond
# with the settings after them, but change nothing. Only older brokers omit it from the response.
EXT_PREVIEW = "dlPreview"
EXT_DELAYED = "dlDelayed"
EXT_DUE_MS = "dlDueMs"
EXT_LOSSES_ONLY = "dlLossesOnly"  # GET_RETENTION_RISKS may omit what GET_FINDINGS reports
EXT_DEFAULT_RETENTION_MS = "dlDefaultRetentionMs"  # with a topic's configuration
EXT_HAS_BINDINGS = "dlHasBindings"  # with a topic's configuration: whether a queue is bound
BINDINGS_UNKNOWN = "?"  # its value besides 1 and 0
EXT_HAS_HIDDEN_TOPICS = "dlHasHiddenTopics"  # a group's progress omits topics, for lack of rights
# The user and client address on whose behalf a replica forwards a request. Trusted only if the
# sender is one of the cluster's own servers.
EXT_PRINCIPAL = "dlAsker"
EXT_PRINCIPAL_HOST = "dlAskerHost"
OUTCOME_REFUSED = "refused"
OUTCOME_UNKNOWN = "unknown"

FRAME_BYTES_MAX = 16 * 1024 * 1024
MESSAGE_BODY_BYTES_MAX = 4 * 1024 * 1024
PROPERTIES_BYTES_MAX = 32_767
TOPIC_LENGTH_MAX = 127
TOPIC_LENGTH_MAX_SYSTEM = 255  # %RETRY% and %DLQ% topics
GROUP_LENGTH_MAX = 120
AUTO_CREATE_TOPIC = "TBW102"
# A group without consumers. Clients request its member list to test whether a replica is the
# leader.
PROBE_GROUP = "CLIENT_INNER_PRODUCER"
# The group under which dead-letter replay stores its offset in each dead-letter topic.
REPLAY_GROUP = "CID_RMQ_SYS_DLQ_REPLAY"
RETRY_PREFIX = "%RETRY%"
DEAD_LETTER_PREFIX = "%DLQ%"
# The prefixes of the topics that brokers create for a consumer group.
GROUP_TOPIC_PREFIXES = (RETRY_PREFIX, DEAD_LETTER_PREFIX)
# The end of the name of a topic that holds the messages of a Celery exchange.
EXCHANGE_SUFFIX = "%exchange"
REPLIES_SUFFIX = "%replies"  # of the topic for the results of Celery's `rpc://` backend
# The attribute of an exchange that names the broker groups that were down at its creation.
EXCHANGE_AWAITS = "exchange.awaits"
# An attribute that version 0.3 gave to some exchanges. It has no effect.
EXCHANGE_DOUBTED = "exchange.doubted"
# A topic attribute. The topic has been made to wait for the consumer group of its own name, or was
# released from it, so further tasks change nothing.
OWN_GROUP_DECIDED = "own.group.decided"
# The consumer group of Celery's private queues, after any prefix. It never commits offsets.
MAILBOX_GROUP = "celery%readers"
# A message's own time to live. RocketMQ's property TTL is the timeout of a request.
TTL_PROPERTY = "DL_TTL_MS"
# A message's deduplication id. The broker removes the property before it stores the message.
DEDUP_ID_PROPERTY = "DL_DEDUP_ID"
# The user property that marks a message as a task, so that its topic is kept until consumed.
TASK_PROPERTY = "DL_TASK"
# The user property with the due time in ms of a task that waits longer than one delay allows.
TASK_DUE_PROPERTY = "DL_TASK_DUE_MS"
# Namespaces in the nameserver's key-value table: order topics, every broker group that ever
# registered, those that were then forgotten, and those whose queues are not in producers' routes.
ORDER_TOPIC_NAMESPACE = "ORDER_TOPIC_CONFIG"
BROKER_GROUPS_NAMESPACE = "DLEDGER_BROKER_GROUPS"
FORGOTTEN_GROUPS_NAMESPACE = "DLEDGER_FORGOTTEN_BROKER_GROUPS"
GROUP_ORIGINS_NAMESPACE = "DLEDGER_GROUP_ORIGINS"
WRITE_WIPED_NAMESPACE = "DLEDGER_WRITE_WIPED"
FENCED = "fenced"  # the value there of a broker group that was forgotten, and registered again
RETIRED = "retired"  # the value there once `retire` has succeeded
EXT_RETIRED = "dlRetired"  # says so in WIPE_WRITE_PERM_OF_BROKER and REMOVE_DEDUP_PEER
# RocketMQ's default table of delay levels 1 to 18.
DELAY_LEVELS_MS = tuple(
    1000 * seconds for seconds in (1, 5, 10, 30, *range(60, 601, 60), 1200, 1800, 3600, 7200)
)
