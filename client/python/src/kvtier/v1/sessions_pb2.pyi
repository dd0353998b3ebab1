import datetime

from google.protobuf import duration_pb2 as _duration_pb2
from google.protobuf import timestamp_pb2 as _timestamp_pb2
from kvtier.v1 import directory_pb2 as _directory_pb2
from kvtier.v1 import types_pb2 as _types_pb2
from google.protobuf.internal import containers as _containers
from google.protobuf.internal import enum_type_wrapper as _enum_type_wrapper
from google.protobuf import descriptor as _descriptor
from google.protobuf import message as _message
from collections.abc import Iterable as _Iterable, Mapping as _Mapping
from typing import ClassVar as _ClassVar, Optional as _Optional, Union as _Union

DESCRIPTOR: _descriptor.FileDescriptor

class Elsewhere(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
    __slots__ = ()
    ELSEWHERE_UNSPECIFIED: _ClassVar[Elsewhere]
    ELSEWHERE_REFUSE: _ClassVar[Elsewhere]
    ELSEWHERE_MIGRATE: _ClassVar[Elsewhere]
ELSEWHERE_UNSPECIFIED: Elsewhere
ELSEWHERE_REFUSE: Elsewhere
ELSEWHERE_MIGRATE: Elsewhere

class SessionInfo(_message.Message):
    __slots__ = ("session", "tenant", "namespace_id", "model", "owner", "owner_name", "owner_address", "epoch", "state", "target", "target_name", "blocks", "tokens", "ttl", "idle", "opened", "migrations", "owner_up", "backup_name", "owner_usage", "absent_blocks", "migration", "pinned", "pinned_until")
    SESSION_FIELD_NUMBER: _ClassVar[int]
    TENANT_FIELD_NUMBER: _ClassVar[int]
    NAMESPACE_ID_FIELD_NUMBER: _ClassVar[int]
    MODEL_FIELD_NUMBER: _ClassVar[int]
    OWNER_FIELD_NUMBER: _ClassVar[int]
    OWNER_NAME_FIELD_NUMBER: _ClassVar[int]
    OWNER_ADDRESS_FIELD_NUMBER: _ClassVar[int]
    EPOCH_FIELD_NUMBER: _ClassVar[int]
    STATE_FIELD_NUMBER: _ClassVar[int]
    TARGET_FIELD_NUMBER: _ClassVar[int]
    TARGET_NAME_FIELD_NUMBER: _ClassVar[int]
    BLOCKS_FIELD_NUMBER: _ClassVar[int]
    TOKENS_FIELD_NUMBER: _ClassVar[int]
    TTL_FIELD_NUMBER: _ClassVar[int]
    IDLE_FIELD_NUMBER: _ClassVar[int]
    OPENED_FIELD_NUMBER: _ClassVar[int]
    MIGRATIONS_FIELD_NUMBER: _ClassVar[int]
    OWNER_UP_FIELD_NUMBER: _ClassVar[int]
    BACKUP_NAME_FIELD_NUMBER: _ClassVar[int]
    OWNER_USAGE_FIELD_NUMBER: _ClassVar[int]
    ABSENT_BLOCKS_FIELD_NUMBER: _ClassVar[int]
    MIGRATION_FIELD_NUMBER: _ClassVar[int]
    PINNED_FIELD_NUMBER: _ClassVar[int]
    PINNED_UNTIL_FIELD_NUMBER: _ClassVar[int]
    session: str
    tenant: str
    namespace_id: bytes
    model: str
    owner: bytes
    owner_name: str
    owner_address: str
    epoch: int
    state: _directory_pb2.SessionState
    target: bytes
    target_name: str
    blocks: int
    tokens: int
    ttl: _duration_pb2.Duration
    idle: _duration_pb2.Duration
    opened: _timestamp_pb2.Timestamp
    migrations: int
    owner_up: bool
    backup_name: str
    owner_usage: _containers.RepeatedCompositeFieldContainer[TierUsage]
    absent_blocks: int
    migration: MigrationProgress
    pinned: bool
    pinned_until: _timestamp_pb2.Timestamp
    def __init__(self, session: _Optional[str] = ..., tenant: _Optional[str] = ..., namespace_id: _Optional[bytes] = ..., model: _Optional[str] = ..., owner: _Optional[bytes] = ..., owner_name: _Optional[str] = ..., owner_address: _Optional[str] = ..., epoch: _Optional[int] = ..., state: _Optional[_Union[_directory_pb2.SessionState, str]] = ..., target: _Optional[bytes] = ..., target_name: _Optional[str] = ..., blocks: _Optional[int] = ..., tokens: _Optional[int] = ..., ttl: _Optional[_Union[datetime.timedelta, _duration_pb2.Duration, _Mapping]] = ..., idle: _Optional[_Union[datetime.timedelta, _duration_pb2.Duration, _Mapping]] = ..., opened: _Optional[_Union[datetime.datetime, _timestamp_pb2.Timestamp, _Mapping]] = ..., migrations: _Optional[int] = ..., owner_up: bool = ..., backup_name: _Optional[str] = ..., owner_usage: _Optional[_Iterable[_Union[TierUsage, _Mapping]]] = ..., absent_blocks: _Optional[int] = ..., migration: _Optional[_Union[MigrationProgress, _Mapping]] = ..., pinned: bool = ..., pinned_until: _Optional[_Union[datetime.datetime, _timestamp_pb2.Timestamp, _Mapping]] = ...) -> None: ...

class TierUsage(_message.Message):
    __slots__ = ("tier", "blocks", "bytes")
    TIER_FIELD_NUMBER: _ClassVar[int]
    BLOCKS_FIELD_NUMBER: _ClassVar[int]
    BYTES_FIELD_NUMBER: _ClassVar[int]
    tier: _types_pb2.Tier
    blocks: int
    bytes: int
    def __init__(self, tier: _Optional[_Union[_types_pb2.Tier, str]] = ..., blocks: _Optional[int] = ..., bytes: _Optional[int] = ...) -> None: ...

class OpenSessionRequest(_message.Message):
    __slots__ = ("session", "tenant", "namespace_id", "ttl", "block_hashes", "elsewhere", "requester", "pin", "pinned_until")
    SESSION_FIELD_NUMBER: _ClassVar[int]
    TENANT_FIELD_NUMBER: _ClassVar[int]
    NAMESPACE_ID_FIELD_NUMBER: _ClassVar[int]
    TTL_FIELD_NUMBER: _ClassVar[int]
    BLOCK_HASHES_FIELD_NUMBER: _ClassVar[int]
    ELSEWHERE_FIELD_NUMBER: _ClassVar[int]
    REQUESTER_FIELD_NUMBER: _ClassVar[int]
    PIN_FIELD_NUMBER: _ClassVar[int]
    PINNED_UNTIL_FIELD_NUMBER: _ClassVar[int]
    session: str
    tenant: str
    namespace_id: bytes
    ttl: _duration_pb2.Duration
    block_hashes: bytes
    elsewhere: Elsewhere
    requester: str
    pin: bool
    pinned_until: _timestamp_pb2.Timestamp
    def __init__(self, session: _Optional[str] = ..., tenant: _Optional[str] = ..., namespace_id: _Optional[bytes] = ..., ttl: _Optional[_Union[datetime.timedelta, _duration_pb2.Duration, _Mapping]] = ..., block_hashes: _Optional[bytes] = ..., elsewhere: _Optional[_Union[Elsewhere, str]] = ..., requester: _Optional[str] = ..., pin: bool = ..., pinned_until: _Optional[_Union[datetime.datetime, _timestamp_pb2.Timestamp, _Mapping]] = ...) -> None: ...

class OpenSessionResponse(_message.Message):
    __slots__ = ("session", "taken_over", "lost_blocks")
    SESSION_FIELD_NUMBER: _ClassVar[int]
    TAKEN_OVER_FIELD_NUMBER: _ClassVar[int]
    LOST_BLOCKS_FIELD_NUMBER: _ClassVar[int]
    session: SessionInfo
    taken_over: bool
    lost_blocks: int
    def __init__(self, session: _Optional[_Union[SessionInfo, _Mapping]] = ..., taken_over: bool = ..., lost_blocks: _Optional[int] = ...) -> None: ...

class AppendSessionRequest(_message.Message):
    __slots__ = ("session", "tenant", "first_block", "block_hashes", "epoch", "source")
    SESSION_FIELD_NUMBER: _ClassVar[int]
    TENANT_FIELD_NUMBER: _ClassVar[int]
    FIRST_BLOCK_FIELD_NUMBER: _ClassVar[int]
    BLOCK_HASHES_FIELD_NUMBER: _ClassVar[int]
    EPOCH_FIELD_NUMBER: _ClassVar[int]
    SOURCE_FIELD_NUMBER: _ClassVar[int]
    session: str
    tenant: str
    first_block: int
    block_hashes: bytes
    epoch: int
    source: bytes
    def __init__(self, session: _Optional[str] = ..., tenant: _Optional[str] = ..., first_block: _Optional[int] = ..., block_hashes: _Optional[bytes] = ..., epoch: _Optional[int] = ..., source: _Optional[bytes] = ...) -> None: ...

class AppendSessionResponse(_message.Message):
    __slots__ = ("blocks", "tokens", "epoch")
    BLOCKS_FIELD_NUMBER: _ClassVar[int]
    TOKENS_FIELD_NUMBER: _ClassVar[int]
    EPOCH_FIELD_NUMBER: _ClassVar[int]
    blocks: int
    tokens: int
    epoch: int
    def __init__(self, blocks: _Optional[int] = ..., tokens: _Optional[int] = ..., epoch: _Optional[int] = ...) -> None: ...

class GetSessionRequest(_message.Message):
    __slots__ = ("session", "tenant", "from_block", "to_block", "usage", "placement")
    SESSION_FIELD_NUMBER: _ClassVar[int]
    TENANT_FIELD_NUMBER: _ClassVar[int]
    FROM_BLOCK_FIELD_NUMBER: _ClassVar[int]
    TO_BLOCK_FIELD_NUMBER: _ClassVar[int]
    USAGE_FIELD_NUMBER: _ClassVar[int]
    PLACEMENT_FIELD_NUMBER: _ClassVar[int]
    session: str
    tenant: str
    from_block: int
    to_block: int
    usage: bool
    placement: bool
    def __init__(self, session: _Optional[str] = ..., tenant: _Optional[str] = ..., from_block: _Optional[int] = ..., to_block: _Optional[int] = ..., usage: bool = ..., placement: bool = ...) -> None: ...

class GetSessionResponse(_message.Message):
    __slots__ = ("session", "block_hashes", "ranges")
    SESSION_FIELD_NUMBER: _ClassVar[int]
    BLOCK_HASHES_FIELD_NUMBER: _ClassVar[int]
    RANGES_FIELD_NUMBER: _ClassVar[int]
    session: SessionInfo
    block_hashes: bytes
    ranges: _containers.RepeatedCompositeFieldContainer[BlockRange]
    def __init__(self, session: _Optional[_Union[SessionInfo, _Mapping]] = ..., block_hashes: _Optional[bytes] = ..., ranges: _Optional[_Iterable[_Union[BlockRange, _Mapping]]] = ...) -> None: ...

class BlockRange(_message.Message):
    __slots__ = ("first_block", "blocks", "locations")
    FIRST_BLOCK_FIELD_NUMBER: _ClassVar[int]
    BLOCKS_FIELD_NUMBER: _ClassVar[int]
    LOCATIONS_FIELD_NUMBER: _ClassVar[int]
    first_block: int
    blocks: int
    locations: _containers.RepeatedScalarFieldContainer[str]
    def __init__(self, first_block: _Optional[int] = ..., blocks: _Optional[int] = ..., locations: _Optional[_Iterable[str]] = ...) -> None: ...

class ListSessionsRequest(_message.Message):
    __slots__ = ("tenant", "node", "state", "idle", "usage", "page_size", "page_token", "search")
    TENANT_FIELD_NUMBER: _ClassVar[int]
    NODE_FIELD_NUMBER: _ClassVar[int]
    STATE_FIELD_NUMBER: _ClassVar[int]
    IDLE_FIELD_NUMBER: _ClassVar[int]
    USAGE_FIELD_NUMBER: _ClassVar[int]
    PAGE_SIZE_FIELD_NUMBER: _ClassVar[int]
    PAGE_TOKEN_FIELD_NUMBER: _ClassVar[int]
    SEARCH_FIELD_NUMBER: _ClassVar[int]
    tenant: str
    node: str
    state: _directory_pb2.SessionState
    idle: _duration_pb2.Duration
    usage: bool
    page_size: int
    page_token: str
    search: str
    def __init__(self, tenant: _Optional[str] = ..., node: _Optional[str] = ..., state: _Optional[_Union[_directory_pb2.SessionState, str]] = ..., idle: _Optional[_Union[datetime.timedelta, _duration_pb2.Duration, _Mapping]] = ..., usage: bool = ..., page_size: _Optional[int] = ..., page_token: _Optional[str] = ..., search: _Optional[str] = ...) -> None: ...

class ListSessionsResponse(_message.Message):
    __slots__ = ("sessions", "next_page_token", "total_size")
    SESSIONS_FIELD_NUMBER: _ClassVar[int]
    NEXT_PAGE_TOKEN_FIELD_NUMBER: _ClassVar[int]
    TOTAL_SIZE_FIELD_NUMBER: _ClassVar[int]
    sessions: _containers.RepeatedCompositeFieldContainer[SessionInfo]
    next_page_token: str
    total_size: int
    def __init__(self, sessions: _Optional[_Iterable[_Union[SessionInfo, _Mapping]]] = ..., next_page_token: _Optional[str] = ..., total_size: _Optional[int] = ...) -> None: ...

class CloseSessionRequest(_message.Message):
    __slots__ = ("session", "tenant", "forced", "requester")
    SESSION_FIELD_NUMBER: _ClassVar[int]
    TENANT_FIELD_NUMBER: _ClassVar[int]
    FORCED_FIELD_NUMBER: _ClassVar[int]
    REQUESTER_FIELD_NUMBER: _ClassVar[int]
    session: str
    tenant: str
    forced: bool
    requester: str
    def __init__(self, session: _Optional[str] = ..., tenant: _Optional[str] = ..., forced: bool = ..., requester: _Optional[str] = ...) -> None: ...

class CloseSessionResponse(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class MigrateSessionRequest(_message.Message):
    __slots__ = ("session", "tenant", "to", "dry_run", "max_bytes_per_second", "deadline", "tier", "requester", "follows_request")
    SESSION_FIELD_NUMBER: _ClassVar[int]
    TENANT_FIELD_NUMBER: _ClassVar[int]
    TO_FIELD_NUMBER: _ClassVar[int]
    DRY_RUN_FIELD_NUMBER: _ClassVar[int]
    MAX_BYTES_PER_SECOND_FIELD_NUMBER: _ClassVar[int]
    DEADLINE_FIELD_NUMBER: _ClassVar[int]
    TIER_FIELD_NUMBER: _ClassVar[int]
    REQUESTER_FIELD_NUMBER: _ClassVar[int]
    FOLLOWS_REQUEST_FIELD_NUMBER: _ClassVar[int]
    session: str
    tenant: str
    to: str
    dry_run: bool
    max_bytes_per_second: int
    deadline: _duration_pb2.Duration
    tier: _types_pb2.Tier
    requester: str
    follows_request: bool
    def __init__(self, session: _Optional[str] = ..., tenant: _Optional[str] = ..., to: _Optional[str] = ..., dry_run: bool = ..., max_bytes_per_second: _Optional[int] = ..., deadline: _Optional[_Union[datetime.timedelta, _duration_pb2.Duration, _Mapping]] = ..., tier: _Optional[_Union[_types_pb2.Tier, str]] = ..., requester: _Optional[str] = ..., follows_request: bool = ...) -> None: ...

class MigrateSessionResponse(_message.Message):
    __slots__ = ("plan", "progress")
    PLAN_FIELD_NUMBER: _ClassVar[int]
    PROGRESS_FIELD_NUMBER: _ClassVar[int]
    plan: MigrationPlan
    progress: MigrationProgress
    def __init__(self, plan: _Optional[_Union[MigrationPlan, _Mapping]] = ..., progress: _Optional[_Union[MigrationProgress, _Mapping]] = ...) -> None: ...

class MigrationPlan(_message.Message):
    __slots__ = ("session", "target_name", "missing_blocks", "missing_bytes", "missing_tokens", "lost_blocks", "copy_time", "recompute_time", "recompute_is_cheaper")
    SESSION_FIELD_NUMBER: _ClassVar[int]
    TARGET_NAME_FIELD_NUMBER: _ClassVar[int]
    MISSING_BLOCKS_FIELD_NUMBER: _ClassVar[int]
    MISSING_BYTES_FIELD_NUMBER: _ClassVar[int]
    MISSING_TOKENS_FIELD_NUMBER: _ClassVar[int]
    LOST_BLOCKS_FIELD_NUMBER: _ClassVar[int]
    COPY_TIME_FIELD_NUMBER: _ClassVar[int]
    RECOMPUTE_TIME_FIELD_NUMBER: _ClassVar[int]
    RECOMPUTE_IS_CHEAPER_FIELD_NUMBER: _ClassVar[int]
    session: SessionInfo
    target_name: str
    missing_blocks: int
    missing_bytes: int
    missing_tokens: int
    lost_blocks: int
    copy_time: _duration_pb2.Duration
    recompute_time: _duration_pb2.Duration
    recompute_is_cheaper: bool
    def __init__(self, session: _Optional[_Union[SessionInfo, _Mapping]] = ..., target_name: _Optional[str] = ..., missing_blocks: _Optional[int] = ..., missing_bytes: _Optional[int] = ..., missing_tokens: _Optional[int] = ..., lost_blocks: _Optional[int] = ..., copy_time: _Optional[_Union[datetime.timedelta, _duration_pb2.Duration, _Mapping]] = ..., recompute_time: _Optional[_Union[datetime.timedelta, _duration_pb2.Duration, _Mapping]] = ..., recompute_is_cheaper: bool = ...) -> None: ...

class MigrationProgress(_message.Message):
    __slots__ = ("state", "ended", "round", "missing_bytes", "sent_bytes", "remaining_bytes", "bytes_per_second", "time_remaining", "pause", "lost_blocks", "reason", "owner", "epoch")
    STATE_FIELD_NUMBER: _ClassVar[int]
    ENDED_FIELD_NUMBER: _ClassVar[int]
    ROUND_FIELD_NUMBER: _ClassVar[int]
    MISSING_BYTES_FIELD_NUMBER: _ClassVar[int]
    SENT_BYTES_FIELD_NUMBER: _ClassVar[int]
    REMAINING_BYTES_FIELD_NUMBER: _ClassVar[int]
    BYTES_PER_SECOND_FIELD_NUMBER: _ClassVar[int]
    TIME_REMAINING_FIELD_NUMBER: _ClassVar[int]
    PAUSE_FIELD_NUMBER: _ClassVar[int]
    LOST_BLOCKS_FIELD_NUMBER: _ClassVar[int]
    REASON_FIELD_NUMBER: _ClassVar[int]
    OWNER_FIELD_NUMBER: _ClassVar[int]
    EPOCH_FIELD_NUMBER: _ClassVar[int]
    state: str
    ended: bool
    round: int
    missing_bytes: int
    sent_bytes: int
    remaining_bytes: int
    bytes_per_second: int
    time_remaining: _duration_pb2.Duration
    pause: _duration_pb2.Duration
    lost_blocks: int
    reason: str
    owner: bytes
    epoch: int
    def __init__(self, state: _Optional[str] = ..., ended: bool = ..., round: _Optional[int] = ..., missing_bytes: _Optional[int] = ..., sent_bytes: _Optional[int] = ..., remaining_bytes: _Optional[int] = ..., bytes_per_second: _Optional[int] = ..., time_remaining: _Optional[_Union[datetime.timedelta, _duration_pb2.Duration, _Mapping]] = ..., pause: _Optional[_Union[datetime.timedelta, _duration_pb2.Duration, _Mapping]] = ..., lost_blocks: _Optional[int] = ..., reason: _Optional[str] = ..., owner: _Optional[bytes] = ..., epoch: _Optional[int] = ...) -> None: ...

class CancelMigrationRequest(_message.Message):
    __slots__ = ("session", "tenant", "requester")
    SESSION_FIELD_NUMBER: _ClassVar[int]
    TENANT_FIELD_NUMBER: _ClassVar[int]
    REQUESTER_FIELD_NUMBER: _ClassVar[int]
    session: str
    tenant: str
    requester: str
    def __init__(self, session: _Optional[str] = ..., tenant: _Optional[str] = ..., requester: _Optional[str] = ...) -> None: ...

class CancelMigrationResponse(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...
