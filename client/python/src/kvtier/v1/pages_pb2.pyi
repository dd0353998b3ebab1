import datetime

from google.protobuf import duration_pb2 as _duration_pb2
from kvtier.v1 import types_pb2 as _types_pb2
from google.protobuf.internal import containers as _containers
from google.protobuf.internal import enum_type_wrapper as _enum_type_wrapper
from google.protobuf import descriptor as _descriptor
from google.protobuf import message as _message
from collections.abc import Iterable as _Iterable, Mapping as _Mapping
from typing import ClassVar as _ClassVar, Optional as _Optional, Union as _Union

DESCRIPTOR: _descriptor.FileDescriptor

class CpuCopyCause(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
    __slots__ = ()
    CPU_COPY_CAUSE_UNSPECIFIED: _ClassVar[CpuCopyCause]
    CPU_COPY_CAUSE_SEALED: _ClassVar[CpuCopyCause]
    CPU_COPY_CAUSE_PAGE_TABLES: _ClassVar[CpuCopyCause]
    CPU_COPY_CAUSE_DEVICE_MEMORY: _ClassVar[CpuCopyCause]
    CPU_COPY_CAUSE_DRIVER: _ClassVar[CpuCopyCause]
    CPU_COPY_CAUSE_DISABLED: _ClassVar[CpuCopyCause]

class ResumeData(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
    __slots__ = ()
    RESUME_DATA_UNSPECIFIED: _ClassVar[ResumeData]
    RESUME_DATA_WINDOWS: _ClassVar[ResumeData]
    RESUME_DATA_STATES: _ClassVar[ResumeData]

class FetchMode(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
    __slots__ = ()
    FETCH_MODE_UNSPECIFIED: _ClassVar[FetchMode]
    FETCH_MODE_PREFIX: _ClassVar[FetchMode]
    FETCH_MODE_SET: _ClassVar[FetchMode]

class WriteOutcome(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
    __slots__ = ()
    WRITE_OUTCOME_UNSPECIFIED: _ClassVar[WriteOutcome]
    WRITE_OUTCOME_RESERVED: _ClassVar[WriteOutcome]
    WRITE_OUTCOME_EXISTS: _ClassVar[WriteOutcome]
    WRITE_OUTCOME_IN_FLIGHT: _ClassVar[WriteOutcome]
    WRITE_OUTCOME_STAGING_FULL: _ClassVar[WriteOutcome]
    WRITE_OUTCOME_NO_SPACE: _ClassVar[WriteOutcome]
    WRITE_OUTCOME_OVER_QUOTA: _ClassVar[WriteOutcome]
    WRITE_OUTCOME_COMMITTED: _ClassVar[WriteOutcome]
    WRITE_OUTCOME_DUPLICATE: _ClassVar[WriteOutcome]
    WRITE_OUTCOME_DUPLICATE_DIVERGENT: _ClassVar[WriteOutcome]
    WRITE_OUTCOME_EXPIRED: _ClassVar[WriteOutcome]
    WRITE_OUTCOME_NOT_DURABLE: _ClassVar[WriteOutcome]
    WRITE_OUTCOME_CORRUPT: _ClassVar[WriteOutcome]
    WRITE_OUTCOME_REPEATED: _ClassVar[WriteOutcome]
    WRITE_OUTCOME_PURGED: _ClassVar[WriteOutcome]

class RetainMode(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
    __slots__ = ()
    RETAIN_MODE_UNSPECIFIED: _ClassVar[RetainMode]
    RETAIN_MODE_RAISE: _ClassVar[RetainMode]
    RETAIN_MODE_RELEASE: _ClassVar[RetainMode]

class ItemOutcome(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
    __slots__ = ()
    ITEM_OUTCOME_UNSPECIFIED: _ClassVar[ItemOutcome]
    ITEM_OUTCOME_ACCEPTED: _ClassVar[ItemOutcome]
    ITEM_OUTCOME_CLIPPED: _ClassVar[ItemOutcome]
    ITEM_OUTCOME_DEFERRED: _ClassVar[ItemOutcome]
    ITEM_OUTCOME_REJECTED: _ClassVar[ItemOutcome]
    ITEM_OUTCOME_MISSING: _ClassVar[ItemOutcome]
CPU_COPY_CAUSE_UNSPECIFIED: CpuCopyCause
CPU_COPY_CAUSE_SEALED: CpuCopyCause
CPU_COPY_CAUSE_PAGE_TABLES: CpuCopyCause
CPU_COPY_CAUSE_DEVICE_MEMORY: CpuCopyCause
CPU_COPY_CAUSE_DRIVER: CpuCopyCause
CPU_COPY_CAUSE_DISABLED: CpuCopyCause
RESUME_DATA_UNSPECIFIED: ResumeData
RESUME_DATA_WINDOWS: ResumeData
RESUME_DATA_STATES: ResumeData
FETCH_MODE_UNSPECIFIED: FetchMode
FETCH_MODE_PREFIX: FetchMode
FETCH_MODE_SET: FetchMode
WRITE_OUTCOME_UNSPECIFIED: WriteOutcome
WRITE_OUTCOME_RESERVED: WriteOutcome
WRITE_OUTCOME_EXISTS: WriteOutcome
WRITE_OUTCOME_IN_FLIGHT: WriteOutcome
WRITE_OUTCOME_STAGING_FULL: WriteOutcome
WRITE_OUTCOME_NO_SPACE: WriteOutcome
WRITE_OUTCOME_OVER_QUOTA: WriteOutcome
WRITE_OUTCOME_COMMITTED: WriteOutcome
WRITE_OUTCOME_DUPLICATE: WriteOutcome
WRITE_OUTCOME_DUPLICATE_DIVERGENT: WriteOutcome
WRITE_OUTCOME_EXPIRED: WriteOutcome
WRITE_OUTCOME_NOT_DURABLE: WriteOutcome
WRITE_OUTCOME_CORRUPT: WriteOutcome
WRITE_OUTCOME_REPEATED: WriteOutcome
WRITE_OUTCOME_PURGED: WriteOutcome
RETAIN_MODE_UNSPECIFIED: RetainMode
RETAIN_MODE_RAISE: RetainMode
RETAIN_MODE_RELEASE: RetainMode
ITEM_OUTCOME_UNSPECIFIED: ItemOutcome
ITEM_OUTCOME_ACCEPTED: ItemOutcome
ITEM_OUTCOME_CLIPPED: ItemOutcome
ITEM_OUTCOME_DEFERRED: ItemOutcome
ITEM_OUTCOME_REJECTED: ItemOutcome
ITEM_OUTCOME_MISSING: ItemOutcome

class AttachRequest(_message.Message):
    __slots__ = ("request_id", "hello", "fetch", "release", "renew", "revoked", "abort", "lookups", "private_hashes", "spot_check_failure", "cpu_copies")
    REQUEST_ID_FIELD_NUMBER: _ClassVar[int]
    HELLO_FIELD_NUMBER: _ClassVar[int]
    FETCH_FIELD_NUMBER: _ClassVar[int]
    RELEASE_FIELD_NUMBER: _ClassVar[int]
    RENEW_FIELD_NUMBER: _ClassVar[int]
    REVOKED_FIELD_NUMBER: _ClassVar[int]
    ABORT_FIELD_NUMBER: _ClassVar[int]
    LOOKUPS_FIELD_NUMBER: _ClassVar[int]
    PRIVATE_HASHES_FIELD_NUMBER: _ClassVar[int]
    SPOT_CHECK_FAILURE_FIELD_NUMBER: _ClassVar[int]
    CPU_COPIES_FIELD_NUMBER: _ClassVar[int]
    request_id: int
    hello: Hello
    fetch: FetchRequest
    release: ReleaseRequest
    renew: RenewRequest
    revoked: Revoked
    abort: AbortRequest
    lookups: LookupReports
    private_hashes: PrivateHashes
    spot_check_failure: SpotCheckFailure
    cpu_copies: CpuCopies
    def __init__(self, request_id: _Optional[int] = ..., hello: _Optional[_Union[Hello, _Mapping]] = ..., fetch: _Optional[_Union[FetchRequest, _Mapping]] = ..., release: _Optional[_Union[ReleaseRequest, _Mapping]] = ..., renew: _Optional[_Union[RenewRequest, _Mapping]] = ..., revoked: _Optional[_Union[Revoked, _Mapping]] = ..., abort: _Optional[_Union[AbortRequest, _Mapping]] = ..., lookups: _Optional[_Union[LookupReports, _Mapping]] = ..., private_hashes: _Optional[_Union[PrivateHashes, _Mapping]] = ..., spot_check_failure: _Optional[_Union[SpotCheckFailure, _Mapping]] = ..., cpu_copies: _Optional[_Union[CpuCopies, _Mapping]] = ...) -> None: ...

class PrivateHashes(_message.Message):
    __slots__ = ("reason",)
    REASON_FIELD_NUMBER: _ClassVar[int]
    reason: str
    def __init__(self, reason: _Optional[str] = ...) -> None: ...

class SpotCheckFailure(_message.Message):
    __slots__ = ("stopped", "stored_nan")
    STOPPED_FIELD_NUMBER: _ClassVar[int]
    STORED_NAN_FIELD_NUMBER: _ClassVar[int]
    stopped: bool
    stored_nan: bool
    def __init__(self, stopped: bool = ..., stored_nan: bool = ...) -> None: ...

class CpuCopies(_message.Message):
    __slots__ = ("cause",)
    CAUSE_FIELD_NUMBER: _ClassVar[int]
    cause: CpuCopyCause
    def __init__(self, cause: _Optional[_Union[CpuCopyCause, str]] = ...) -> None: ...

class Hello(_message.Message):
    __slots__ = ("protocol_version", "engine", "engine_version", "group_id", "group_secret", "staging_bytes", "previous_attachment", "ranks", "device_pool", "presence", "fences", "device", "instance", "setting_digests")
    class SettingDigestsEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: str
        value: int
        def __init__(self, key: _Optional[str] = ..., value: _Optional[int] = ...) -> None: ...
    PROTOCOL_VERSION_FIELD_NUMBER: _ClassVar[int]
    ENGINE_FIELD_NUMBER: _ClassVar[int]
    ENGINE_VERSION_FIELD_NUMBER: _ClassVar[int]
    GROUP_ID_FIELD_NUMBER: _ClassVar[int]
    GROUP_SECRET_FIELD_NUMBER: _ClassVar[int]
    STAGING_BYTES_FIELD_NUMBER: _ClassVar[int]
    PREVIOUS_ATTACHMENT_FIELD_NUMBER: _ClassVar[int]
    RANKS_FIELD_NUMBER: _ClassVar[int]
    DEVICE_POOL_FIELD_NUMBER: _ClassVar[int]
    PRESENCE_FIELD_NUMBER: _ClassVar[int]
    FENCES_FIELD_NUMBER: _ClassVar[int]
    DEVICE_FIELD_NUMBER: _ClassVar[int]
    INSTANCE_FIELD_NUMBER: _ClassVar[int]
    SETTING_DIGESTS_FIELD_NUMBER: _ClassVar[int]
    protocol_version: int
    engine: str
    engine_version: str
    group_id: str
    group_secret: bytes
    staging_bytes: int
    previous_attachment: bytes
    ranks: _containers.RepeatedScalarFieldContainer[int]
    device_pool: bool
    presence: bool
    fences: bool
    device: str
    instance: _types_pb2.EngineInstance
    setting_digests: _containers.ScalarMap[str, int]
    def __init__(self, protocol_version: _Optional[int] = ..., engine: _Optional[str] = ..., engine_version: _Optional[str] = ..., group_id: _Optional[str] = ..., group_secret: _Optional[bytes] = ..., staging_bytes: _Optional[int] = ..., previous_attachment: _Optional[bytes] = ..., ranks: _Optional[_Iterable[int]] = ..., device_pool: bool = ..., presence: bool = ..., fences: bool = ..., device: _Optional[str] = ..., instance: _Optional[_Union[_types_pb2.EngineInstance, _Mapping]] = ..., setting_digests: _Optional[_Mapping[str, int]] = ...) -> None: ...

class Fence(_message.Message):
    __slots__ = ("slot", "value")
    SLOT_FIELD_NUMBER: _ClassVar[int]
    VALUE_FIELD_NUMBER: _ClassVar[int]
    slot: int
    value: int
    def __init__(self, slot: _Optional[int] = ..., value: _Optional[int] = ...) -> None: ...

class AttachResponse(_message.Message):
    __slots__ = ("request_id", "welcome", "fetch", "release", "renew", "error", "revocation", "prefetch", "stopping", "abort", "purged")
    REQUEST_ID_FIELD_NUMBER: _ClassVar[int]
    WELCOME_FIELD_NUMBER: _ClassVar[int]
    FETCH_FIELD_NUMBER: _ClassVar[int]
    RELEASE_FIELD_NUMBER: _ClassVar[int]
    RENEW_FIELD_NUMBER: _ClassVar[int]
    ERROR_FIELD_NUMBER: _ClassVar[int]
    REVOCATION_FIELD_NUMBER: _ClassVar[int]
    PREFETCH_FIELD_NUMBER: _ClassVar[int]
    STOPPING_FIELD_NUMBER: _ClassVar[int]
    ABORT_FIELD_NUMBER: _ClassVar[int]
    PURGED_FIELD_NUMBER: _ClassVar[int]
    request_id: int
    welcome: Welcome
    fetch: FetchResponse
    release: ReleaseResponse
    renew: RenewResponse
    error: _types_pb2.ErrorDetail
    revocation: Revocation
    prefetch: PrefetchProgress
    stopping: Stopping
    abort: AbortResponse
    purged: Purged
    def __init__(self, request_id: _Optional[int] = ..., welcome: _Optional[_Union[Welcome, _Mapping]] = ..., fetch: _Optional[_Union[FetchResponse, _Mapping]] = ..., release: _Optional[_Union[ReleaseResponse, _Mapping]] = ..., renew: _Optional[_Union[RenewResponse, _Mapping]] = ..., error: _Optional[_Union[_types_pb2.ErrorDetail, _Mapping]] = ..., revocation: _Optional[_Union[Revocation, _Mapping]] = ..., prefetch: _Optional[_Union[PrefetchProgress, _Mapping]] = ..., stopping: _Optional[_Union[Stopping, _Mapping]] = ..., abort: _Optional[_Union[AbortResponse, _Mapping]] = ..., purged: _Optional[_Union[Purged, _Mapping]] = ...) -> None: ...

class Welcome(_message.Message):
    __slots__ = ("attachment", "protocol_version", "node", "fd_socket", "fd_socket_name", "tenant", "arenas", "pool_error", "lease_ttl", "fence_extent", "latest_purge", "cluster", "standalone", "capacity_bytes")
    ATTACHMENT_FIELD_NUMBER: _ClassVar[int]
    PROTOCOL_VERSION_FIELD_NUMBER: _ClassVar[int]
    NODE_FIELD_NUMBER: _ClassVar[int]
    FD_SOCKET_FIELD_NUMBER: _ClassVar[int]
    FD_SOCKET_NAME_FIELD_NUMBER: _ClassVar[int]
    TENANT_FIELD_NUMBER: _ClassVar[int]
    ARENAS_FIELD_NUMBER: _ClassVar[int]
    POOL_ERROR_FIELD_NUMBER: _ClassVar[int]
    LEASE_TTL_FIELD_NUMBER: _ClassVar[int]
    FENCE_EXTENT_FIELD_NUMBER: _ClassVar[int]
    LATEST_PURGE_FIELD_NUMBER: _ClassVar[int]
    CLUSTER_FIELD_NUMBER: _ClassVar[int]
    STANDALONE_FIELD_NUMBER: _ClassVar[int]
    CAPACITY_BYTES_FIELD_NUMBER: _ClassVar[int]
    attachment: bytes
    protocol_version: int
    node: bytes
    fd_socket: str
    fd_socket_name: str
    tenant: str
    arenas: _containers.RepeatedCompositeFieldContainer[Arena]
    pool_error: str
    lease_ttl: _duration_pb2.Duration
    fence_extent: int
    latest_purge: int
    cluster: str
    standalone: bool
    capacity_bytes: int
    def __init__(self, attachment: _Optional[bytes] = ..., protocol_version: _Optional[int] = ..., node: _Optional[bytes] = ..., fd_socket: _Optional[str] = ..., fd_socket_name: _Optional[str] = ..., tenant: _Optional[str] = ..., arenas: _Optional[_Iterable[_Union[Arena, _Mapping]]] = ..., pool_error: _Optional[str] = ..., lease_ttl: _Optional[_Union[datetime.timedelta, _duration_pb2.Duration, _Mapping]] = ..., fence_extent: _Optional[int] = ..., latest_purge: _Optional[int] = ..., cluster: _Optional[str] = ..., standalone: bool = ..., capacity_bytes: _Optional[int] = ...) -> None: ...

class Purged(_message.Message):
    __slots__ = ("latest_purge",)
    LATEST_PURGE_FIELD_NUMBER: _ClassVar[int]
    latest_purge: int
    def __init__(self, latest_purge: _Optional[int] = ...) -> None: ...

class Arena(_message.Message):
    __slots__ = ("tier", "device", "extent_bytes", "max_extents", "device_uuid", "device_name")
    TIER_FIELD_NUMBER: _ClassVar[int]
    DEVICE_FIELD_NUMBER: _ClassVar[int]
    EXTENT_BYTES_FIELD_NUMBER: _ClassVar[int]
    MAX_EXTENTS_FIELD_NUMBER: _ClassVar[int]
    DEVICE_UUID_FIELD_NUMBER: _ClassVar[int]
    DEVICE_NAME_FIELD_NUMBER: _ClassVar[int]
    tier: _types_pb2.Tier
    device: str
    extent_bytes: int
    max_extents: int
    device_uuid: bytes
    device_name: str
    def __init__(self, tier: _Optional[_Union[_types_pb2.Tier, str]] = ..., device: _Optional[str] = ..., extent_bytes: _Optional[int] = ..., max_extents: _Optional[int] = ..., device_uuid: _Optional[bytes] = ..., device_name: _Optional[str] = ...) -> None: ...

class Revocation(_message.Message):
    __slots__ = ("lease_ids",)
    LEASE_IDS_FIELD_NUMBER: _ClassVar[int]
    lease_ids: _containers.RepeatedScalarFieldContainer[int]
    def __init__(self, lease_ids: _Optional[_Iterable[int]] = ...) -> None: ...

class Revoked(_message.Message):
    __slots__ = ("lease_ids",)
    LEASE_IDS_FIELD_NUMBER: _ClassVar[int]
    lease_ids: _containers.RepeatedScalarFieldContainer[int]
    def __init__(self, lease_ids: _Optional[_Iterable[int]] = ...) -> None: ...

class Stopping(_message.Message):
    __slots__ = ("timeout",)
    TIMEOUT_FIELD_NUMBER: _ClassVar[int]
    timeout: _duration_pb2.Duration
    def __init__(self, timeout: _Optional[_Union[datetime.timedelta, _duration_pb2.Duration, _Mapping]] = ...) -> None: ...

class PingRequest(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class PingResponse(_message.Message):
    __slots__ = ("latest_purge",)
    LATEST_PURGE_FIELD_NUMBER: _ClassVar[int]
    latest_purge: int
    def __init__(self, latest_purge: _Optional[int] = ...) -> None: ...

class RegisterNamespaceRequest(_message.Message):
    __slots__ = ("layout", "salt", "prefill_tokens_per_second", "attachment", "aliases")
    LAYOUT_FIELD_NUMBER: _ClassVar[int]
    SALT_FIELD_NUMBER: _ClassVar[int]
    PREFILL_TOKENS_PER_SECOND_FIELD_NUMBER: _ClassVar[int]
    ATTACHMENT_FIELD_NUMBER: _ClassVar[int]
    ALIASES_FIELD_NUMBER: _ClassVar[int]
    layout: _types_pb2.Layout
    salt: bytes
    prefill_tokens_per_second: float
    attachment: bytes
    aliases: _containers.RepeatedScalarFieldContainer[str]
    def __init__(self, layout: _Optional[_Union[_types_pb2.Layout, _Mapping]] = ..., salt: _Optional[bytes] = ..., prefill_tokens_per_second: _Optional[float] = ..., attachment: _Optional[bytes] = ..., aliases: _Optional[_Iterable[str]] = ...) -> None: ...

class RegisterNamespaceResponse(_message.Message):
    __slots__ = ("namespace_id", "sibling_sizes", "namespace_version")
    NAMESPACE_ID_FIELD_NUMBER: _ClassVar[int]
    SIBLING_SIZES_FIELD_NUMBER: _ClassVar[int]
    NAMESPACE_VERSION_FIELD_NUMBER: _ClassVar[int]
    namespace_id: bytes
    sibling_sizes: _containers.RepeatedScalarFieldContainer[int]
    namespace_version: int
    def __init__(self, namespace_id: _Optional[bytes] = ..., sibling_sizes: _Optional[_Iterable[int]] = ..., namespace_version: _Optional[int] = ...) -> None: ...

class LookupRequest(_message.Message):
    __slots__ = ("namespace_id", "block_hashes", "parts", "first_block", "mode", "uncounted", "prompt")
    NAMESPACE_ID_FIELD_NUMBER: _ClassVar[int]
    BLOCK_HASHES_FIELD_NUMBER: _ClassVar[int]
    PARTS_FIELD_NUMBER: _ClassVar[int]
    FIRST_BLOCK_FIELD_NUMBER: _ClassVar[int]
    MODE_FIELD_NUMBER: _ClassVar[int]
    UNCOUNTED_FIELD_NUMBER: _ClassVar[int]
    PROMPT_FIELD_NUMBER: _ClassVar[int]
    namespace_id: bytes
    block_hashes: bytes
    parts: _containers.RepeatedScalarFieldContainer[int]
    first_block: int
    mode: FetchMode
    uncounted: bool
    prompt: Prompt
    def __init__(self, namespace_id: _Optional[bytes] = ..., block_hashes: _Optional[bytes] = ..., parts: _Optional[_Iterable[int]] = ..., first_block: _Optional[int] = ..., mode: _Optional[_Union[FetchMode, str]] = ..., uncounted: bool = ..., prompt: _Optional[_Union[Prompt, _Mapping]] = ...) -> None: ...

class Prompt(_message.Message):
    __slots__ = ("preceding_hashes", "engine_blocks", "resume_data", "transfer")
    PRECEDING_HASHES_FIELD_NUMBER: _ClassVar[int]
    ENGINE_BLOCKS_FIELD_NUMBER: _ClassVar[int]
    RESUME_DATA_FIELD_NUMBER: _ClassVar[int]
    TRANSFER_FIELD_NUMBER: _ClassVar[int]
    preceding_hashes: bytes
    engine_blocks: int
    resume_data: ResumeData
    transfer: bool
    def __init__(self, preceding_hashes: _Optional[bytes] = ..., engine_blocks: _Optional[int] = ..., resume_data: _Optional[_Union[ResumeData, str]] = ..., transfer: bool = ...) -> None: ...

class LookupResponse(_message.Message):
    __slots__ = ("usable_blocks", "usable_tokens", "tiers")
    USABLE_BLOCKS_FIELD_NUMBER: _ClassVar[int]
    USABLE_TOKENS_FIELD_NUMBER: _ClassVar[int]
    TIERS_FIELD_NUMBER: _ClassVar[int]
    usable_blocks: int
    usable_tokens: int
    tiers: bytes
    def __init__(self, usable_blocks: _Optional[int] = ..., usable_tokens: _Optional[int] = ..., tiers: _Optional[bytes] = ...) -> None: ...

class LookupReports(_message.Message):
    __slots__ = ("reports",)
    REPORTS_FIELD_NUMBER: _ClassVar[int]
    reports: _containers.RepeatedCompositeFieldContainer[LookupReport]
    def __init__(self, reports: _Optional[_Iterable[_Union[LookupReport, _Mapping]]] = ...) -> None: ...

class LookupReport(_message.Message):
    __slots__ = ("request", "usable_blocks", "tiers", "engine_hit", "exclusive")
    REQUEST_FIELD_NUMBER: _ClassVar[int]
    USABLE_BLOCKS_FIELD_NUMBER: _ClassVar[int]
    TIERS_FIELD_NUMBER: _ClassVar[int]
    ENGINE_HIT_FIELD_NUMBER: _ClassVar[int]
    EXCLUSIVE_FIELD_NUMBER: _ClassVar[int]
    request: LookupRequest
    usable_blocks: int
    tiers: bytes
    engine_hit: bool
    exclusive: bool
    def __init__(self, request: _Optional[_Union[LookupRequest, _Mapping]] = ..., usable_blocks: _Optional[int] = ..., tiers: _Optional[bytes] = ..., engine_hit: bool = ..., exclusive: bool = ...) -> None: ...

class FetchRequest(_message.Message):
    __slots__ = ("namespace_id", "block_hashes", "parts", "mode", "wanted_tier", "timeout", "lease_ttl", "first_block", "uncounted", "chunked", "load", "transfer")
    NAMESPACE_ID_FIELD_NUMBER: _ClassVar[int]
    BLOCK_HASHES_FIELD_NUMBER: _ClassVar[int]
    PARTS_FIELD_NUMBER: _ClassVar[int]
    MODE_FIELD_NUMBER: _ClassVar[int]
    WANTED_TIER_FIELD_NUMBER: _ClassVar[int]
    TIMEOUT_FIELD_NUMBER: _ClassVar[int]
    LEASE_TTL_FIELD_NUMBER: _ClassVar[int]
    FIRST_BLOCK_FIELD_NUMBER: _ClassVar[int]
    UNCOUNTED_FIELD_NUMBER: _ClassVar[int]
    CHUNKED_FIELD_NUMBER: _ClassVar[int]
    LOAD_FIELD_NUMBER: _ClassVar[int]
    TRANSFER_FIELD_NUMBER: _ClassVar[int]
    namespace_id: bytes
    block_hashes: bytes
    parts: _containers.RepeatedScalarFieldContainer[int]
    mode: FetchMode
    wanted_tier: _types_pb2.Tier
    timeout: _duration_pb2.Duration
    lease_ttl: _duration_pb2.Duration
    first_block: int
    uncounted: bool
    chunked: bool
    load: Load
    transfer: bool
    def __init__(self, namespace_id: _Optional[bytes] = ..., block_hashes: _Optional[bytes] = ..., parts: _Optional[_Iterable[int]] = ..., mode: _Optional[_Union[FetchMode, str]] = ..., wanted_tier: _Optional[_Union[_types_pb2.Tier, str]] = ..., timeout: _Optional[_Union[datetime.timedelta, _duration_pb2.Duration, _Mapping]] = ..., lease_ttl: _Optional[_Union[datetime.timedelta, _duration_pb2.Duration, _Mapping]] = ..., first_block: _Optional[int] = ..., uncounted: bool = ..., chunked: bool = ..., load: _Optional[_Union[Load, _Mapping]] = ..., transfer: bool = ...) -> None: ...

class Load(_message.Message):
    __slots__ = ("id", "due_unix_micros")
    ID_FIELD_NUMBER: _ClassVar[int]
    DUE_UNIX_MICROS_FIELD_NUMBER: _ClassVar[int]
    id: int
    due_unix_micros: int
    def __init__(self, id: _Optional[int] = ..., due_unix_micros: _Optional[int] = ...) -> None: ...

class AdmitLoadRequest(_message.Message):
    __slots__ = ("attachment", "namespace_id", "block_hashes", "parts", "first_block", "load", "max_wait")
    ATTACHMENT_FIELD_NUMBER: _ClassVar[int]
    NAMESPACE_ID_FIELD_NUMBER: _ClassVar[int]
    BLOCK_HASHES_FIELD_NUMBER: _ClassVar[int]
    PARTS_FIELD_NUMBER: _ClassVar[int]
    FIRST_BLOCK_FIELD_NUMBER: _ClassVar[int]
    LOAD_FIELD_NUMBER: _ClassVar[int]
    MAX_WAIT_FIELD_NUMBER: _ClassVar[int]
    attachment: bytes
    namespace_id: bytes
    block_hashes: bytes
    parts: _containers.RepeatedScalarFieldContainer[int]
    first_block: int
    load: Load
    max_wait: _duration_pb2.Duration
    def __init__(self, attachment: _Optional[bytes] = ..., namespace_id: _Optional[bytes] = ..., block_hashes: _Optional[bytes] = ..., parts: _Optional[_Iterable[int]] = ..., first_block: _Optional[int] = ..., load: _Optional[_Union[Load, _Mapping]] = ..., max_wait: _Optional[_Union[datetime.timedelta, _duration_pb2.Duration, _Mapping]] = ...) -> None: ...

class AdmitLoadResponse(_message.Message):
    __slots__ = ("declined", "admitted_blocks", "forecast")
    DECLINED_FIELD_NUMBER: _ClassVar[int]
    ADMITTED_BLOCKS_FIELD_NUMBER: _ClassVar[int]
    FORECAST_FIELD_NUMBER: _ClassVar[int]
    declined: bool
    admitted_blocks: int
    forecast: _duration_pb2.Duration
    def __init__(self, declined: bool = ..., admitted_blocks: _Optional[int] = ..., forecast: _Optional[_Union[datetime.timedelta, _duration_pb2.Duration, _Mapping]] = ...) -> None: ...

class FetchResponse(_message.Message):
    __slots__ = ("lease_id", "usable_blocks", "usable_tokens", "slots", "tiers", "misses", "lease_ttl", "parts", "remaining_rows")
    LEASE_ID_FIELD_NUMBER: _ClassVar[int]
    USABLE_BLOCKS_FIELD_NUMBER: _ClassVar[int]
    USABLE_TOKENS_FIELD_NUMBER: _ClassVar[int]
    SLOTS_FIELD_NUMBER: _ClassVar[int]
    TIERS_FIELD_NUMBER: _ClassVar[int]
    MISSES_FIELD_NUMBER: _ClassVar[int]
    LEASE_TTL_FIELD_NUMBER: _ClassVar[int]
    PARTS_FIELD_NUMBER: _ClassVar[int]
    REMAINING_ROWS_FIELD_NUMBER: _ClassVar[int]
    lease_id: int
    usable_blocks: int
    usable_tokens: int
    slots: bytes
    tiers: bytes
    misses: _containers.RepeatedCompositeFieldContainer[MissRange]
    lease_ttl: _duration_pb2.Duration
    parts: _containers.RepeatedScalarFieldContainer[int]
    remaining_rows: int
    def __init__(self, lease_id: _Optional[int] = ..., usable_blocks: _Optional[int] = ..., usable_tokens: _Optional[int] = ..., slots: _Optional[bytes] = ..., tiers: _Optional[bytes] = ..., misses: _Optional[_Iterable[_Union[MissRange, _Mapping]]] = ..., lease_ttl: _Optional[_Union[datetime.timedelta, _duration_pb2.Duration, _Mapping]] = ..., parts: _Optional[_Iterable[int]] = ..., remaining_rows: _Optional[int] = ...) -> None: ...

class MissRange(_message.Message):
    __slots__ = ("block", "count", "reason")
    BLOCK_FIELD_NUMBER: _ClassVar[int]
    COUNT_FIELD_NUMBER: _ClassVar[int]
    REASON_FIELD_NUMBER: _ClassVar[int]
    block: int
    count: int
    reason: _types_pb2.Reason
    def __init__(self, block: _Optional[int] = ..., count: _Optional[int] = ..., reason: _Optional[_Union[_types_pb2.Reason, str]] = ...) -> None: ...

class ListSlotsRequest(_message.Message):
    __slots__ = ("attachment", "lease_id", "first_row")
    ATTACHMENT_FIELD_NUMBER: _ClassVar[int]
    LEASE_ID_FIELD_NUMBER: _ClassVar[int]
    FIRST_ROW_FIELD_NUMBER: _ClassVar[int]
    attachment: bytes
    lease_id: int
    first_row: int
    def __init__(self, attachment: _Optional[bytes] = ..., lease_id: _Optional[int] = ..., first_row: _Optional[int] = ...) -> None: ...

class ListSlotsResponse(_message.Message):
    __slots__ = ("slots",)
    SLOTS_FIELD_NUMBER: _ClassVar[int]
    slots: bytes
    def __init__(self, slots: _Optional[bytes] = ...) -> None: ...

class ReleaseRequest(_message.Message):
    __slots__ = ("lease_ids",)
    LEASE_IDS_FIELD_NUMBER: _ClassVar[int]
    lease_ids: _containers.RepeatedScalarFieldContainer[int]
    def __init__(self, lease_ids: _Optional[_Iterable[int]] = ...) -> None: ...

class ReleaseResponse(_message.Message):
    __slots__ = ("lost",)
    LOST_FIELD_NUMBER: _ClassVar[int]
    lost: _containers.RepeatedScalarFieldContainer[int]
    def __init__(self, lost: _Optional[_Iterable[int]] = ...) -> None: ...

class RenewRequest(_message.Message):
    __slots__ = ("lease_ids", "lease_ttl")
    LEASE_IDS_FIELD_NUMBER: _ClassVar[int]
    LEASE_TTL_FIELD_NUMBER: _ClassVar[int]
    lease_ids: _containers.RepeatedScalarFieldContainer[int]
    lease_ttl: _duration_pb2.Duration
    def __init__(self, lease_ids: _Optional[_Iterable[int]] = ..., lease_ttl: _Optional[_Union[datetime.timedelta, _duration_pb2.Duration, _Mapping]] = ...) -> None: ...

class RenewResponse(_message.Message):
    __slots__ = ("unknown",)
    UNKNOWN_FIELD_NUMBER: _ClassVar[int]
    unknown: _containers.RepeatedScalarFieldContainer[int]
    def __init__(self, unknown: _Optional[_Iterable[int]] = ...) -> None: ...

class ReserveRequest(_message.Message):
    __slots__ = ("attachment", "namespace_id", "block_hashes", "first_block", "parts", "ttl", "timeout", "reservation", "region_id", "region_blocks", "durable", "began_after", "parent_hash", "handover", "local")
    ATTACHMENT_FIELD_NUMBER: _ClassVar[int]
    NAMESPACE_ID_FIELD_NUMBER: _ClassVar[int]
    BLOCK_HASHES_FIELD_NUMBER: _ClassVar[int]
    FIRST_BLOCK_FIELD_NUMBER: _ClassVar[int]
    PARTS_FIELD_NUMBER: _ClassVar[int]
    TTL_FIELD_NUMBER: _ClassVar[int]
    TIMEOUT_FIELD_NUMBER: _ClassVar[int]
    RESERVATION_FIELD_NUMBER: _ClassVar[int]
    REGION_ID_FIELD_NUMBER: _ClassVar[int]
    REGION_BLOCKS_FIELD_NUMBER: _ClassVar[int]
    DURABLE_FIELD_NUMBER: _ClassVar[int]
    BEGAN_AFTER_FIELD_NUMBER: _ClassVar[int]
    PARENT_HASH_FIELD_NUMBER: _ClassVar[int]
    HANDOVER_FIELD_NUMBER: _ClassVar[int]
    LOCAL_FIELD_NUMBER: _ClassVar[int]
    attachment: bytes
    namespace_id: bytes
    block_hashes: bytes
    first_block: int
    parts: _containers.RepeatedScalarFieldContainer[int]
    ttl: _duration_pb2.Duration
    timeout: _duration_pb2.Duration
    reservation: bytes
    region_id: int
    region_blocks: bytes
    durable: bool
    began_after: int
    parent_hash: bytes
    handover: bool
    local: bool
    def __init__(self, attachment: _Optional[bytes] = ..., namespace_id: _Optional[bytes] = ..., block_hashes: _Optional[bytes] = ..., first_block: _Optional[int] = ..., parts: _Optional[_Iterable[int]] = ..., ttl: _Optional[_Union[datetime.timedelta, _duration_pb2.Duration, _Mapping]] = ..., timeout: _Optional[_Union[datetime.timedelta, _duration_pb2.Duration, _Mapping]] = ..., reservation: _Optional[bytes] = ..., region_id: _Optional[int] = ..., region_blocks: _Optional[bytes] = ..., durable: bool = ..., began_after: _Optional[int] = ..., parent_hash: _Optional[bytes] = ..., handover: bool = ..., local: bool = ...) -> None: ...

class ReserveResponse(_message.Message):
    __slots__ = ("reservation", "outcomes", "slots", "in_flight_for", "parts", "began_after")
    RESERVATION_FIELD_NUMBER: _ClassVar[int]
    OUTCOMES_FIELD_NUMBER: _ClassVar[int]
    SLOTS_FIELD_NUMBER: _ClassVar[int]
    IN_FLIGHT_FOR_FIELD_NUMBER: _ClassVar[int]
    PARTS_FIELD_NUMBER: _ClassVar[int]
    BEGAN_AFTER_FIELD_NUMBER: _ClassVar[int]
    reservation: bytes
    outcomes: bytes
    slots: bytes
    in_flight_for: _duration_pb2.Duration
    parts: _containers.RepeatedScalarFieldContainer[int]
    began_after: int
    def __init__(self, reservation: _Optional[bytes] = ..., outcomes: _Optional[bytes] = ..., slots: _Optional[bytes] = ..., in_flight_for: _Optional[_Union[datetime.timedelta, _duration_pb2.Duration, _Mapping]] = ..., parts: _Optional[_Iterable[int]] = ..., began_after: _Optional[int] = ...) -> None: ...

class CommitRequest(_message.Message):
    __slots__ = ("attachment", "reservation", "rows", "durable", "retention", "abort_fence", "next")
    ATTACHMENT_FIELD_NUMBER: _ClassVar[int]
    RESERVATION_FIELD_NUMBER: _ClassVar[int]
    ROWS_FIELD_NUMBER: _ClassVar[int]
    DURABLE_FIELD_NUMBER: _ClassVar[int]
    RETENTION_FIELD_NUMBER: _ClassVar[int]
    ABORT_FENCE_FIELD_NUMBER: _ClassVar[int]
    NEXT_FIELD_NUMBER: _ClassVar[int]
    attachment: bytes
    reservation: bytes
    rows: bytes
    durable: bool
    retention: Retention
    abort_fence: Fence
    next: ReserveRequest
    def __init__(self, attachment: _Optional[bytes] = ..., reservation: _Optional[bytes] = ..., rows: _Optional[bytes] = ..., durable: bool = ..., retention: _Optional[_Union[Retention, _Mapping]] = ..., abort_fence: _Optional[_Union[Fence, _Mapping]] = ..., next: _Optional[_Union[ReserveRequest, _Mapping]] = ...) -> None: ...

class CommitResponse(_message.Message):
    __slots__ = ("outcomes", "next")
    OUTCOMES_FIELD_NUMBER: _ClassVar[int]
    NEXT_FIELD_NUMBER: _ClassVar[int]
    outcomes: bytes
    next: ReserveResponse
    def __init__(self, outcomes: _Optional[bytes] = ..., next: _Optional[_Union[ReserveResponse, _Mapping]] = ...) -> None: ...

class AbortRequest(_message.Message):
    __slots__ = ("attachment", "reservation")
    ATTACHMENT_FIELD_NUMBER: _ClassVar[int]
    RESERVATION_FIELD_NUMBER: _ClassVar[int]
    attachment: bytes
    reservation: bytes
    def __init__(self, attachment: _Optional[bytes] = ..., reservation: _Optional[bytes] = ...) -> None: ...

class AbortResponse(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class PrefetchRequest(_message.Message):
    __slots__ = ("attachment", "namespace_id", "block_hashes", "parts", "tier", "priority", "timeout", "first_block", "load")
    ATTACHMENT_FIELD_NUMBER: _ClassVar[int]
    NAMESPACE_ID_FIELD_NUMBER: _ClassVar[int]
    BLOCK_HASHES_FIELD_NUMBER: _ClassVar[int]
    PARTS_FIELD_NUMBER: _ClassVar[int]
    TIER_FIELD_NUMBER: _ClassVar[int]
    PRIORITY_FIELD_NUMBER: _ClassVar[int]
    TIMEOUT_FIELD_NUMBER: _ClassVar[int]
    FIRST_BLOCK_FIELD_NUMBER: _ClassVar[int]
    LOAD_FIELD_NUMBER: _ClassVar[int]
    attachment: bytes
    namespace_id: bytes
    block_hashes: bytes
    parts: _containers.RepeatedScalarFieldContainer[int]
    tier: _types_pb2.Tier
    priority: int
    timeout: _duration_pb2.Duration
    first_block: int
    load: Load
    def __init__(self, attachment: _Optional[bytes] = ..., namespace_id: _Optional[bytes] = ..., block_hashes: _Optional[bytes] = ..., parts: _Optional[_Iterable[int]] = ..., tier: _Optional[_Union[_types_pb2.Tier, str]] = ..., priority: _Optional[int] = ..., timeout: _Optional[_Union[datetime.timedelta, _duration_pb2.Duration, _Mapping]] = ..., first_block: _Optional[int] = ..., load: _Optional[_Union[Load, _Mapping]] = ...) -> None: ...

class PrefetchResponse(_message.Message):
    __slots__ = ("ticket", "admitted_blocks", "refused_blocks")
    TICKET_FIELD_NUMBER: _ClassVar[int]
    ADMITTED_BLOCKS_FIELD_NUMBER: _ClassVar[int]
    REFUSED_BLOCKS_FIELD_NUMBER: _ClassVar[int]
    ticket: int
    admitted_blocks: int
    refused_blocks: int
    def __init__(self, ticket: _Optional[int] = ..., admitted_blocks: _Optional[int] = ..., refused_blocks: _Optional[int] = ...) -> None: ...

class PrefetchProgress(_message.Message):
    __slots__ = ("ticket", "ready", "done", "reason")
    TICKET_FIELD_NUMBER: _ClassVar[int]
    READY_FIELD_NUMBER: _ClassVar[int]
    DONE_FIELD_NUMBER: _ClassVar[int]
    REASON_FIELD_NUMBER: _ClassVar[int]
    ticket: int
    ready: bytes
    done: bool
    reason: _types_pb2.Reason
    def __init__(self, ticket: _Optional[int] = ..., ready: _Optional[bytes] = ..., done: bool = ..., reason: _Optional[_Union[_types_pb2.Reason, str]] = ...) -> None: ...

class CancelRequest(_message.Message):
    __slots__ = ("attachment", "ticket", "load_id")
    ATTACHMENT_FIELD_NUMBER: _ClassVar[int]
    TICKET_FIELD_NUMBER: _ClassVar[int]
    LOAD_ID_FIELD_NUMBER: _ClassVar[int]
    attachment: bytes
    ticket: int
    load_id: int
    def __init__(self, attachment: _Optional[bytes] = ..., ticket: _Optional[int] = ..., load_id: _Optional[int] = ...) -> None: ...

class CancelResponse(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class Retention(_message.Message):
    __slots__ = ("priority", "ttl", "refresh_on_hit", "low_value")
    PRIORITY_FIELD_NUMBER: _ClassVar[int]
    TTL_FIELD_NUMBER: _ClassVar[int]
    REFRESH_ON_HIT_FIELD_NUMBER: _ClassVar[int]
    LOW_VALUE_FIELD_NUMBER: _ClassVar[int]
    priority: int
    ttl: _duration_pb2.Duration
    refresh_on_hit: bool
    low_value: bool
    def __init__(self, priority: _Optional[int] = ..., ttl: _Optional[_Union[datetime.timedelta, _duration_pb2.Duration, _Mapping]] = ..., refresh_on_hit: bool = ..., low_value: bool = ...) -> None: ...

class RetainRequest(_message.Message):
    __slots__ = ("namespace_id", "block_hashes", "retention", "mode")
    NAMESPACE_ID_FIELD_NUMBER: _ClassVar[int]
    BLOCK_HASHES_FIELD_NUMBER: _ClassVar[int]
    RETENTION_FIELD_NUMBER: _ClassVar[int]
    MODE_FIELD_NUMBER: _ClassVar[int]
    namespace_id: bytes
    block_hashes: bytes
    retention: Retention
    mode: RetainMode
    def __init__(self, namespace_id: _Optional[bytes] = ..., block_hashes: _Optional[bytes] = ..., retention: _Optional[_Union[Retention, _Mapping]] = ..., mode: _Optional[_Union[RetainMode, str]] = ...) -> None: ...

class RetainResponse(_message.Message):
    __slots__ = ("outcomes",)
    OUTCOMES_FIELD_NUMBER: _ClassVar[int]
    outcomes: bytes
    def __init__(self, outcomes: _Optional[bytes] = ...) -> None: ...

class DemoteRequest(_message.Message):
    __slots__ = ("namespace_id", "block_hashes")
    NAMESPACE_ID_FIELD_NUMBER: _ClassVar[int]
    BLOCK_HASHES_FIELD_NUMBER: _ClassVar[int]
    FROM_FIELD_NUMBER: _ClassVar[int]
    namespace_id: bytes
    block_hashes: bytes
    def __init__(self, namespace_id: _Optional[bytes] = ..., block_hashes: _Optional[bytes] = ..., **kwargs) -> None: ...

class DemoteResponse(_message.Message):
    __slots__ = ("outcomes",)
    OUTCOMES_FIELD_NUMBER: _ClassVar[int]
    outcomes: bytes
    def __init__(self, outcomes: _Optional[bytes] = ...) -> None: ...

class DropRequest(_message.Message):
    __slots__ = ("namespace_id", "block_hashes")
    NAMESPACE_ID_FIELD_NUMBER: _ClassVar[int]
    BLOCK_HASHES_FIELD_NUMBER: _ClassVar[int]
    namespace_id: bytes
    block_hashes: bytes
    def __init__(self, namespace_id: _Optional[bytes] = ..., block_hashes: _Optional[bytes] = ...) -> None: ...

class DropResponse(_message.Message):
    __slots__ = ("outcomes",)
    OUTCOMES_FIELD_NUMBER: _ClassVar[int]
    outcomes: bytes
    def __init__(self, outcomes: _Optional[bytes] = ...) -> None: ...

class ReadPagesRequest(_message.Message):
    __slots__ = ("namespace_id", "block_hashes", "parts", "mode", "first_block", "uncounted", "timeout", "transfer")
    NAMESPACE_ID_FIELD_NUMBER: _ClassVar[int]
    BLOCK_HASHES_FIELD_NUMBER: _ClassVar[int]
    PARTS_FIELD_NUMBER: _ClassVar[int]
    MODE_FIELD_NUMBER: _ClassVar[int]
    FIRST_BLOCK_FIELD_NUMBER: _ClassVar[int]
    UNCOUNTED_FIELD_NUMBER: _ClassVar[int]
    TIMEOUT_FIELD_NUMBER: _ClassVar[int]
    TRANSFER_FIELD_NUMBER: _ClassVar[int]
    namespace_id: bytes
    block_hashes: bytes
    parts: _containers.RepeatedScalarFieldContainer[int]
    mode: FetchMode
    first_block: int
    uncounted: bool
    timeout: _duration_pb2.Duration
    transfer: bool
    def __init__(self, namespace_id: _Optional[bytes] = ..., block_hashes: _Optional[bytes] = ..., parts: _Optional[_Iterable[int]] = ..., mode: _Optional[_Union[FetchMode, str]] = ..., first_block: _Optional[int] = ..., uncounted: bool = ..., timeout: _Optional[_Union[datetime.timedelta, _duration_pb2.Duration, _Mapping]] = ..., transfer: bool = ...) -> None: ...

class ReadPagesResponse(_message.Message):
    __slots__ = ("header", "chunk")
    HEADER_FIELD_NUMBER: _ClassVar[int]
    CHUNK_FIELD_NUMBER: _ClassVar[int]
    header: ReadPagesHeader
    chunk: PageChunk
    def __init__(self, header: _Optional[_Union[ReadPagesHeader, _Mapping]] = ..., chunk: _Optional[_Union[PageChunk, _Mapping]] = ...) -> None: ...

class ReadPagesHeader(_message.Message):
    __slots__ = ("usable_blocks", "usable_tokens", "tiers", "misses", "parts")
    USABLE_BLOCKS_FIELD_NUMBER: _ClassVar[int]
    USABLE_TOKENS_FIELD_NUMBER: _ClassVar[int]
    TIERS_FIELD_NUMBER: _ClassVar[int]
    MISSES_FIELD_NUMBER: _ClassVar[int]
    PARTS_FIELD_NUMBER: _ClassVar[int]
    usable_blocks: int
    usable_tokens: int
    tiers: bytes
    misses: _containers.RepeatedCompositeFieldContainer[MissRange]
    parts: _containers.RepeatedScalarFieldContainer[int]
    def __init__(self, usable_blocks: _Optional[int] = ..., usable_tokens: _Optional[int] = ..., tiers: _Optional[bytes] = ..., misses: _Optional[_Iterable[_Union[MissRange, _Mapping]]] = ..., parts: _Optional[_Iterable[int]] = ...) -> None: ...

class PageChunk(_message.Message):
    __slots__ = ("block", "part", "offset", "data", "page_bytes", "checksum")
    BLOCK_FIELD_NUMBER: _ClassVar[int]
    PART_FIELD_NUMBER: _ClassVar[int]
    OFFSET_FIELD_NUMBER: _ClassVar[int]
    DATA_FIELD_NUMBER: _ClassVar[int]
    PAGE_BYTES_FIELD_NUMBER: _ClassVar[int]
    CHECKSUM_FIELD_NUMBER: _ClassVar[int]
    block: int
    part: int
    offset: int
    data: bytes
    page_bytes: int
    checksum: int
    def __init__(self, block: _Optional[int] = ..., part: _Optional[int] = ..., offset: _Optional[int] = ..., data: _Optional[bytes] = ..., page_bytes: _Optional[int] = ..., checksum: _Optional[int] = ...) -> None: ...

class WritePagesRequest(_message.Message):
    __slots__ = ("header", "chunk")
    HEADER_FIELD_NUMBER: _ClassVar[int]
    CHUNK_FIELD_NUMBER: _ClassVar[int]
    header: WritePagesHeader
    chunk: PageChunk
    def __init__(self, header: _Optional[_Union[WritePagesHeader, _Mapping]] = ..., chunk: _Optional[_Union[PageChunk, _Mapping]] = ...) -> None: ...

class WritePagesHeader(_message.Message):
    __slots__ = ("namespace_id", "block_hashes", "first_block", "parts", "durable", "retention", "began_after", "parent_hash", "handover", "local")
    NAMESPACE_ID_FIELD_NUMBER: _ClassVar[int]
    BLOCK_HASHES_FIELD_NUMBER: _ClassVar[int]
    FIRST_BLOCK_FIELD_NUMBER: _ClassVar[int]
    PARTS_FIELD_NUMBER: _ClassVar[int]
    DURABLE_FIELD_NUMBER: _ClassVar[int]
    RETENTION_FIELD_NUMBER: _ClassVar[int]
    BEGAN_AFTER_FIELD_NUMBER: _ClassVar[int]
    PARENT_HASH_FIELD_NUMBER: _ClassVar[int]
    HANDOVER_FIELD_NUMBER: _ClassVar[int]
    LOCAL_FIELD_NUMBER: _ClassVar[int]
    namespace_id: bytes
    block_hashes: bytes
    first_block: int
    parts: _containers.RepeatedScalarFieldContainer[int]
    durable: bool
    retention: Retention
    began_after: int
    parent_hash: bytes
    handover: bool
    local: bool
    def __init__(self, namespace_id: _Optional[bytes] = ..., block_hashes: _Optional[bytes] = ..., first_block: _Optional[int] = ..., parts: _Optional[_Iterable[int]] = ..., durable: bool = ..., retention: _Optional[_Union[Retention, _Mapping]] = ..., began_after: _Optional[int] = ..., parent_hash: _Optional[bytes] = ..., handover: bool = ..., local: bool = ...) -> None: ...

class WritePagesResponse(_message.Message):
    __slots__ = ("outcomes",)
    OUTCOMES_FIELD_NUMBER: _ClassVar[int]
    outcomes: bytes
    def __init__(self, outcomes: _Optional[bytes] = ...) -> None: ...

class RegisterRegionRequest(_message.Message):
    __slots__ = ("attachment", "handle", "namespace_id", "blocks", "parts")
    ATTACHMENT_FIELD_NUMBER: _ClassVar[int]
    HANDLE_FIELD_NUMBER: _ClassVar[int]
    NAMESPACE_ID_FIELD_NUMBER: _ClassVar[int]
    BLOCKS_FIELD_NUMBER: _ClassVar[int]
    PARTS_FIELD_NUMBER: _ClassVar[int]
    attachment: bytes
    handle: int
    namespace_id: bytes
    blocks: int
    parts: _containers.RepeatedCompositeFieldContainer[RegionPart]
    def __init__(self, attachment: _Optional[bytes] = ..., handle: _Optional[int] = ..., namespace_id: _Optional[bytes] = ..., blocks: _Optional[int] = ..., parts: _Optional[_Iterable[_Union[RegionPart, _Mapping]]] = ...) -> None: ...

class RegionPart(_message.Message):
    __slots__ = ("part", "offset", "block_stride")
    PART_FIELD_NUMBER: _ClassVar[int]
    OFFSET_FIELD_NUMBER: _ClassVar[int]
    BLOCK_STRIDE_FIELD_NUMBER: _ClassVar[int]
    part: int
    offset: int
    block_stride: int
    def __init__(self, part: _Optional[int] = ..., offset: _Optional[int] = ..., block_stride: _Optional[int] = ...) -> None: ...

class RegisterRegionResponse(_message.Message):
    __slots__ = ("region_id",)
    REGION_ID_FIELD_NUMBER: _ClassVar[int]
    region_id: int
    def __init__(self, region_id: _Optional[int] = ...) -> None: ...
