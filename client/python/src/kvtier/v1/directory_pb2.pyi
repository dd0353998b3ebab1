from kvtier.v1 import types_pb2 as _types_pb2
from google.protobuf.internal import containers as _containers
from google.protobuf.internal import enum_type_wrapper as _enum_type_wrapper
from google.protobuf import descriptor as _descriptor
from google.protobuf import message as _message
from collections.abc import Iterable as _Iterable, Mapping as _Mapping
from typing import ClassVar as _ClassVar, Optional as _Optional, Union as _Union

DESCRIPTOR: _descriptor.FileDescriptor

class NodeState(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
    __slots__ = ()
    NODE_STATE_UNSPECIFIED: _ClassVar[NodeState]
    NODE_STATE_UP: _ClassVar[NodeState]
    NODE_STATE_DOWN: _ClassVar[NodeState]
    NODE_STATE_DRAINING: _ClassVar[NodeState]
    NODE_STATE_LEFT: _ClassVar[NodeState]

class StopPhase(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
    __slots__ = ()
    STOP_PHASE_UNSPECIFIED: _ClassVar[StopPhase]
    STOP_PHASE_REQUESTED: _ClassVar[StopPhase]
    STOP_PHASE_RELEASED: _ClassVar[StopPhase]

class SessionState(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
    __slots__ = ()
    SESSION_STATE_UNSPECIFIED: _ClassVar[SessionState]
    SESSION_STATE_ACTIVE: _ClassVar[SessionState]
    SESSION_STATE_MIGRATING: _ClassVar[SessionState]
    SESSION_STATE_FROZEN: _ClassVar[SessionState]

class Cordon(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
    __slots__ = ()
    CORDON_UNSPECIFIED: _ClassVar[Cordon]
    CORDON_DRAINING: _ClassVar[Cordon]
    CORDON_DRAINED: _ClassVar[Cordon]

class PlanKind(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
    __slots__ = ()
    PLAN_KIND_UNSPECIFIED: _ClassVar[PlanKind]
    PLAN_KIND_DRAIN: _ClassVar[PlanKind]
    PLAN_KIND_REBALANCE: _ClassVar[PlanKind]

class PlanState(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
    __slots__ = ()
    PLAN_STATE_UNSPECIFIED: _ClassVar[PlanState]
    PLAN_STATE_RUNNING: _ClassVar[PlanState]
    PLAN_STATE_PAUSED: _ClassVar[PlanState]
    PLAN_STATE_DONE: _ClassVar[PlanState]
    PLAN_STATE_FAILED: _ClassVar[PlanState]
    PLAN_STATE_CANCELLED: _ClassVar[PlanState]

class StepState(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
    __slots__ = ()
    STEP_STATE_UNSPECIFIED: _ClassVar[StepState]
    STEP_STATE_PENDING: _ClassVar[StepState]
    STEP_STATE_RUNNING: _ClassVar[StepState]
    STEP_STATE_DONE: _ClassVar[StepState]
    STEP_STATE_FAILED: _ClassVar[StepState]
    STEP_STATE_SKIPPED: _ClassVar[StepState]

class LeftCause(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
    __slots__ = ()
    LEFT_CAUSE_UNSPECIFIED: _ClassVar[LeftCause]
    LEFT_CAUSE_PEERS_FULL: _ClassVar[LeftCause]
    LEFT_CAUSE_DEADLINE: _ClassVar[LeftCause]
    LEFT_CAUSE_WRITTEN_LATE: _ClassVar[LeftCause]
    LEFT_CAUSE_REFUSED: _ClassVar[LeftCause]
    LEFT_CAUSE_PEER_DISKS: _ClassVar[LeftCause]
    LEFT_CAUSE_UNREADABLE: _ClassVar[LeftCause]
    LEFT_CAUSE_LOW_VALUE: _ClassVar[LeftCause]
    LEFT_CAUSE_UNREACHABLE: _ClassVar[LeftCause]
    LEFT_CAUSE_NOT_UPLOADED: _ClassVar[LeftCause]

class DirectoryResult(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
    __slots__ = ()
    DIRECTORY_RESULT_UNSPECIFIED: _ClassVar[DirectoryResult]
    DIRECTORY_RESULT_OK: _ClassVar[DirectoryResult]
    DIRECTORY_RESULT_STALE: _ClassVar[DirectoryResult]
    DIRECTORY_RESULT_GAP: _ClassVar[DirectoryResult]
    DIRECTORY_RESULT_UNKNOWN: _ClassVar[DirectoryResult]
    DIRECTORY_RESULT_FULL: _ClassVar[DirectoryResult]
    DIRECTORY_RESULT_INVALID: _ClassVar[DirectoryResult]
    DIRECTORY_RESULT_FROZEN: _ClassVar[DirectoryResult]
    DIRECTORY_RESULT_NOT_OWNER: _ClassVar[DirectoryResult]
    DIRECTORY_RESULT_OWNER_ALIVE: _ClassVar[DirectoryResult]
NODE_STATE_UNSPECIFIED: NodeState
NODE_STATE_UP: NodeState
NODE_STATE_DOWN: NodeState
NODE_STATE_DRAINING: NodeState
NODE_STATE_LEFT: NodeState
STOP_PHASE_UNSPECIFIED: StopPhase
STOP_PHASE_REQUESTED: StopPhase
STOP_PHASE_RELEASED: StopPhase
SESSION_STATE_UNSPECIFIED: SessionState
SESSION_STATE_ACTIVE: SessionState
SESSION_STATE_MIGRATING: SessionState
SESSION_STATE_FROZEN: SessionState
CORDON_UNSPECIFIED: Cordon
CORDON_DRAINING: Cordon
CORDON_DRAINED: Cordon
PLAN_KIND_UNSPECIFIED: PlanKind
PLAN_KIND_DRAIN: PlanKind
PLAN_KIND_REBALANCE: PlanKind
PLAN_STATE_UNSPECIFIED: PlanState
PLAN_STATE_RUNNING: PlanState
PLAN_STATE_PAUSED: PlanState
PLAN_STATE_DONE: PlanState
PLAN_STATE_FAILED: PlanState
PLAN_STATE_CANCELLED: PlanState
STEP_STATE_UNSPECIFIED: StepState
STEP_STATE_PENDING: StepState
STEP_STATE_RUNNING: StepState
STEP_STATE_DONE: StepState
STEP_STATE_FAILED: StepState
STEP_STATE_SKIPPED: StepState
LEFT_CAUSE_UNSPECIFIED: LeftCause
LEFT_CAUSE_PEERS_FULL: LeftCause
LEFT_CAUSE_DEADLINE: LeftCause
LEFT_CAUSE_WRITTEN_LATE: LeftCause
LEFT_CAUSE_REFUSED: LeftCause
LEFT_CAUSE_PEER_DISKS: LeftCause
LEFT_CAUSE_UNREADABLE: LeftCause
LEFT_CAUSE_LOW_VALUE: LeftCause
LEFT_CAUSE_UNREACHABLE: LeftCause
LEFT_CAUSE_NOT_UPLOADED: LeftCause
DIRECTORY_RESULT_UNSPECIFIED: DirectoryResult
DIRECTORY_RESULT_OK: DirectoryResult
DIRECTORY_RESULT_STALE: DirectoryResult
DIRECTORY_RESULT_GAP: DirectoryResult
DIRECTORY_RESULT_UNKNOWN: DirectoryResult
DIRECTORY_RESULT_FULL: DirectoryResult
DIRECTORY_RESULT_INVALID: DirectoryResult
DIRECTORY_RESULT_FROZEN: DirectoryResult
DIRECTORY_RESULT_NOT_OWNER: DirectoryResult
DIRECTORY_RESULT_OWNER_ALIVE: DirectoryResult

class DirectoryCommand(_message.Message):
    __slots__ = ("request_id", "now_unix_ms", "max_claims", "join_node", "set_node_state", "remove_node", "put_namespace", "remove_namespace", "claim_batch", "claim_repair", "drop_claims", "tick", "session", "expire_sessions", "start_plan", "update_plan_steps", "start_plan_round", "set_plan_state", "undrain_node", "append_audit", "set_plan_options", "purge_namespaces", "finalize_version")
    REQUEST_ID_FIELD_NUMBER: _ClassVar[int]
    NOW_UNIX_MS_FIELD_NUMBER: _ClassVar[int]
    MAX_CLAIMS_FIELD_NUMBER: _ClassVar[int]
    JOIN_NODE_FIELD_NUMBER: _ClassVar[int]
    SET_NODE_STATE_FIELD_NUMBER: _ClassVar[int]
    REMOVE_NODE_FIELD_NUMBER: _ClassVar[int]
    PUT_NAMESPACE_FIELD_NUMBER: _ClassVar[int]
    REMOVE_NAMESPACE_FIELD_NUMBER: _ClassVar[int]
    CLAIM_BATCH_FIELD_NUMBER: _ClassVar[int]
    CLAIM_REPAIR_FIELD_NUMBER: _ClassVar[int]
    DROP_CLAIMS_FIELD_NUMBER: _ClassVar[int]
    TICK_FIELD_NUMBER: _ClassVar[int]
    SESSION_FIELD_NUMBER: _ClassVar[int]
    EXPIRE_SESSIONS_FIELD_NUMBER: _ClassVar[int]
    START_PLAN_FIELD_NUMBER: _ClassVar[int]
    UPDATE_PLAN_STEPS_FIELD_NUMBER: _ClassVar[int]
    START_PLAN_ROUND_FIELD_NUMBER: _ClassVar[int]
    SET_PLAN_STATE_FIELD_NUMBER: _ClassVar[int]
    UNDRAIN_NODE_FIELD_NUMBER: _ClassVar[int]
    APPEND_AUDIT_FIELD_NUMBER: _ClassVar[int]
    SET_PLAN_OPTIONS_FIELD_NUMBER: _ClassVar[int]
    PURGE_NAMESPACES_FIELD_NUMBER: _ClassVar[int]
    FINALIZE_VERSION_FIELD_NUMBER: _ClassVar[int]
    request_id: bytes
    now_unix_ms: int
    max_claims: int
    join_node: JoinNode
    set_node_state: SetNodeState
    remove_node: RemoveNode
    put_namespace: PutNamespace
    remove_namespace: RemoveNamespace
    claim_batch: ClaimBatch
    claim_repair: ClaimRepair
    drop_claims: DropClaims
    tick: Tick
    session: SessionCommand
    expire_sessions: ExpireSessions
    start_plan: StartPlan
    update_plan_steps: UpdatePlanSteps
    start_plan_round: StartPlanRound
    set_plan_state: SetPlanState
    undrain_node: UndrainNode
    append_audit: AppendAudit
    set_plan_options: SetPlanOptions
    purge_namespaces: PurgeNamespaces
    finalize_version: FinalizeVersion
    def __init__(self, request_id: _Optional[bytes] = ..., now_unix_ms: _Optional[int] = ..., max_claims: _Optional[int] = ..., join_node: _Optional[_Union[JoinNode, _Mapping]] = ..., set_node_state: _Optional[_Union[SetNodeState, _Mapping]] = ..., remove_node: _Optional[_Union[RemoveNode, _Mapping]] = ..., put_namespace: _Optional[_Union[PutNamespace, _Mapping]] = ..., remove_namespace: _Optional[_Union[RemoveNamespace, _Mapping]] = ..., claim_batch: _Optional[_Union[ClaimBatch, _Mapping]] = ..., claim_repair: _Optional[_Union[ClaimRepair, _Mapping]] = ..., drop_claims: _Optional[_Union[DropClaims, _Mapping]] = ..., tick: _Optional[_Union[Tick, _Mapping]] = ..., session: _Optional[_Union[SessionCommand, _Mapping]] = ..., expire_sessions: _Optional[_Union[ExpireSessions, _Mapping]] = ..., start_plan: _Optional[_Union[StartPlan, _Mapping]] = ..., update_plan_steps: _Optional[_Union[UpdatePlanSteps, _Mapping]] = ..., start_plan_round: _Optional[_Union[StartPlanRound, _Mapping]] = ..., set_plan_state: _Optional[_Union[SetPlanState, _Mapping]] = ..., undrain_node: _Optional[_Union[UndrainNode, _Mapping]] = ..., append_audit: _Optional[_Union[AppendAudit, _Mapping]] = ..., set_plan_options: _Optional[_Union[SetPlanOptions, _Mapping]] = ..., purge_namespaces: _Optional[_Union[PurgeNamespaces, _Mapping]] = ..., finalize_version: _Optional[_Union[FinalizeVersion, _Mapping]] = ...) -> None: ...

class FinalizeVersion(_message.Message):
    __slots__ = ("version", "requester")
    VERSION_FIELD_NUMBER: _ClassVar[int]
    REQUESTER_FIELD_NUMBER: _ClassVar[int]
    version: int
    requester: str
    def __init__(self, version: _Optional[int] = ..., requester: _Optional[str] = ...) -> None: ...

class Tick(_message.Message):
    __slots__ = ("digest",)
    DIGEST_FIELD_NUMBER: _ClassVar[int]
    digest: bool
    def __init__(self, digest: bool = ...) -> None: ...

class JoinNode(_message.Message):
    __slots__ = ("node", "incarnation", "release", "saved_version", "name", "peer_address", "rpc_address", "capacity", "predecessors", "never_votes")
    NODE_FIELD_NUMBER: _ClassVar[int]
    INCARNATION_FIELD_NUMBER: _ClassVar[int]
    RELEASE_FIELD_NUMBER: _ClassVar[int]
    SAVED_VERSION_FIELD_NUMBER: _ClassVar[int]
    NAME_FIELD_NUMBER: _ClassVar[int]
    PEER_ADDRESS_FIELD_NUMBER: _ClassVar[int]
    RPC_ADDRESS_FIELD_NUMBER: _ClassVar[int]
    CAPACITY_FIELD_NUMBER: _ClassVar[int]
    PREDECESSORS_FIELD_NUMBER: _ClassVar[int]
    NEVER_VOTES_FIELD_NUMBER: _ClassVar[int]
    node: bytes
    incarnation: int
    release: int
    saved_version: int
    name: str
    peer_address: str
    rpc_address: str
    capacity: _containers.RepeatedCompositeFieldContainer[TierCapacity]
    predecessors: _containers.RepeatedCompositeFieldContainer[Predecessor]
    never_votes: bool
    def __init__(self, node: _Optional[bytes] = ..., incarnation: _Optional[int] = ..., release: _Optional[int] = ..., saved_version: _Optional[int] = ..., name: _Optional[str] = ..., peer_address: _Optional[str] = ..., rpc_address: _Optional[str] = ..., capacity: _Optional[_Iterable[_Union[TierCapacity, _Mapping]]] = ..., predecessors: _Optional[_Iterable[_Union[Predecessor, _Mapping]]] = ..., never_votes: bool = ...) -> None: ...

class Predecessor(_message.Message):
    __slots__ = ("node", "incarnation")
    NODE_FIELD_NUMBER: _ClassVar[int]
    INCARNATION_FIELD_NUMBER: _ClassVar[int]
    node: bytes
    incarnation: int
    def __init__(self, node: _Optional[bytes] = ..., incarnation: _Optional[int] = ...) -> None: ...

class TierCapacity(_message.Message):
    __slots__ = ("tier", "bytes")
    TIER_FIELD_NUMBER: _ClassVar[int]
    BYTES_FIELD_NUMBER: _ClassVar[int]
    tier: _types_pb2.Tier
    bytes: int
    def __init__(self, tier: _Optional[_Union[_types_pb2.Tier, str]] = ..., bytes: _Optional[int] = ...) -> None: ...

class SetNodeState(_message.Message):
    __slots__ = ("node", "incarnation", "state", "stop_phase", "remove_after_ms")
    NODE_FIELD_NUMBER: _ClassVar[int]
    INCARNATION_FIELD_NUMBER: _ClassVar[int]
    STATE_FIELD_NUMBER: _ClassVar[int]
    STOP_PHASE_FIELD_NUMBER: _ClassVar[int]
    REMOVE_AFTER_MS_FIELD_NUMBER: _ClassVar[int]
    node: bytes
    incarnation: int
    state: NodeState
    stop_phase: StopPhase
    remove_after_ms: int
    def __init__(self, node: _Optional[bytes] = ..., incarnation: _Optional[int] = ..., state: _Optional[_Union[NodeState, str]] = ..., stop_phase: _Optional[_Union[StopPhase, str]] = ..., remove_after_ms: _Optional[int] = ...) -> None: ...

class RemoveNode(_message.Message):
    __slots__ = ("node", "requester", "incarnation")
    NODE_FIELD_NUMBER: _ClassVar[int]
    REQUESTER_FIELD_NUMBER: _ClassVar[int]
    INCARNATION_FIELD_NUMBER: _ClassVar[int]
    node: bytes
    requester: str
    incarnation: int
    def __init__(self, node: _Optional[bytes] = ..., requester: _Optional[str] = ..., incarnation: _Optional[int] = ...) -> None: ...

class PutNamespace(_message.Message):
    __slots__ = ("namespace", "aliases")
    NAMESPACE_FIELD_NUMBER: _ClassVar[int]
    ALIASES_FIELD_NUMBER: _ClassVar[int]
    namespace: bytes
    aliases: _containers.RepeatedScalarFieldContainer[str]
    def __init__(self, namespace: _Optional[bytes] = ..., aliases: _Optional[_Iterable[str]] = ...) -> None: ...

class RemoveNamespace(_message.Message):
    __slots__ = ("namespace_id", "put_before_unix_ms")
    NAMESPACE_ID_FIELD_NUMBER: _ClassVar[int]
    PUT_BEFORE_UNIX_MS_FIELD_NUMBER: _ClassVar[int]
    namespace_id: bytes
    put_before_unix_ms: int
    def __init__(self, namespace_id: _Optional[bytes] = ..., put_before_unix_ms: _Optional[int] = ...) -> None: ...

class ClaimBatch(_message.Message):
    __slots__ = ("node", "incarnation", "sequence", "changes")
    NODE_FIELD_NUMBER: _ClassVar[int]
    INCARNATION_FIELD_NUMBER: _ClassVar[int]
    SEQUENCE_FIELD_NUMBER: _ClassVar[int]
    CHANGES_FIELD_NUMBER: _ClassVar[int]
    node: bytes
    incarnation: int
    sequence: int
    changes: bytes
    def __init__(self, node: _Optional[bytes] = ..., incarnation: _Optional[int] = ..., sequence: _Optional[int] = ..., changes: _Optional[bytes] = ...) -> None: ...

class ClaimRepair(_message.Message):
    __slots__ = ("node", "incarnation", "sequence", "buckets", "claims", "resets_sequence")
    NODE_FIELD_NUMBER: _ClassVar[int]
    INCARNATION_FIELD_NUMBER: _ClassVar[int]
    SEQUENCE_FIELD_NUMBER: _ClassVar[int]
    BUCKETS_FIELD_NUMBER: _ClassVar[int]
    CLAIMS_FIELD_NUMBER: _ClassVar[int]
    RESETS_SEQUENCE_FIELD_NUMBER: _ClassVar[int]
    node: bytes
    incarnation: int
    sequence: int
    buckets: bytes
    claims: bytes
    resets_sequence: bool
    def __init__(self, node: _Optional[bytes] = ..., incarnation: _Optional[int] = ..., sequence: _Optional[int] = ..., buckets: _Optional[bytes] = ..., claims: _Optional[bytes] = ..., resets_sequence: bool = ...) -> None: ...

class DropClaims(_message.Message):
    __slots__ = ("node", "incarnation", "from_shard", "to_shard")
    NODE_FIELD_NUMBER: _ClassVar[int]
    INCARNATION_FIELD_NUMBER: _ClassVar[int]
    FROM_SHARD_FIELD_NUMBER: _ClassVar[int]
    TO_SHARD_FIELD_NUMBER: _ClassVar[int]
    node: bytes
    incarnation: int
    from_shard: int
    to_shard: int
    def __init__(self, node: _Optional[bytes] = ..., incarnation: _Optional[int] = ..., from_shard: _Optional[int] = ..., to_shard: _Optional[int] = ...) -> None: ...

class SessionCommand(_message.Message):
    __slots__ = ("session", "node", "epoch", "open", "append", "close", "retain", "prepare", "freeze", "commit", "abort", "take_over", "change_namespace")
    SESSION_FIELD_NUMBER: _ClassVar[int]
    NODE_FIELD_NUMBER: _ClassVar[int]
    EPOCH_FIELD_NUMBER: _ClassVar[int]
    OPEN_FIELD_NUMBER: _ClassVar[int]
    APPEND_FIELD_NUMBER: _ClassVar[int]
    CLOSE_FIELD_NUMBER: _ClassVar[int]
    RETAIN_FIELD_NUMBER: _ClassVar[int]
    PREPARE_FIELD_NUMBER: _ClassVar[int]
    FREEZE_FIELD_NUMBER: _ClassVar[int]
    COMMIT_FIELD_NUMBER: _ClassVar[int]
    ABORT_FIELD_NUMBER: _ClassVar[int]
    TAKE_OVER_FIELD_NUMBER: _ClassVar[int]
    CHANGE_NAMESPACE_FIELD_NUMBER: _ClassVar[int]
    session: str
    node: bytes
    epoch: int
    open: OpenSession
    append: AppendSession
    close: CloseSession
    retain: RetainSession
    prepare: PrepareMigration
    freeze: FreezeMigration
    commit: CommitMigration
    abort: AbortMigration
    take_over: TakeOver
    change_namespace: ChangeNamespace
    def __init__(self, session: _Optional[str] = ..., node: _Optional[bytes] = ..., epoch: _Optional[int] = ..., open: _Optional[_Union[OpenSession, _Mapping]] = ..., append: _Optional[_Union[AppendSession, _Mapping]] = ..., close: _Optional[_Union[CloseSession, _Mapping]] = ..., retain: _Optional[_Union[RetainSession, _Mapping]] = ..., prepare: _Optional[_Union[PrepareMigration, _Mapping]] = ..., freeze: _Optional[_Union[FreezeMigration, _Mapping]] = ..., commit: _Optional[_Union[CommitMigration, _Mapping]] = ..., abort: _Optional[_Union[AbortMigration, _Mapping]] = ..., take_over: _Optional[_Union[TakeOver, _Mapping]] = ..., change_namespace: _Optional[_Union[ChangeNamespace, _Mapping]] = ...) -> None: ...

class OpenSession(_message.Message):
    __slots__ = ("namespace_id", "retention", "max_sessions", "pin", "pinned_until_unix_ms")
    NAMESPACE_ID_FIELD_NUMBER: _ClassVar[int]
    RETENTION_FIELD_NUMBER: _ClassVar[int]
    MAX_SESSIONS_FIELD_NUMBER: _ClassVar[int]
    PIN_FIELD_NUMBER: _ClassVar[int]
    PINNED_UNTIL_UNIX_MS_FIELD_NUMBER: _ClassVar[int]
    namespace_id: bytes
    retention: RetainSession
    max_sessions: int
    pin: bool
    pinned_until_unix_ms: int
    def __init__(self, namespace_id: _Optional[bytes] = ..., retention: _Optional[_Union[RetainSession, _Mapping]] = ..., max_sessions: _Optional[int] = ..., pin: bool = ..., pinned_until_unix_ms: _Optional[int] = ...) -> None: ...

class SessionChain(_message.Message):
    __slots__ = ("blocks", "tokens", "tip", "hash", "segment_hash")
    BLOCKS_FIELD_NUMBER: _ClassVar[int]
    TOKENS_FIELD_NUMBER: _ClassVar[int]
    TIP_FIELD_NUMBER: _ClassVar[int]
    HASH_FIELD_NUMBER: _ClassVar[int]
    SEGMENT_HASH_FIELD_NUMBER: _ClassVar[int]
    blocks: int
    tokens: int
    tip: bytes
    hash: bytes
    segment_hash: bytes
    def __init__(self, blocks: _Optional[int] = ..., tokens: _Optional[int] = ..., tip: _Optional[bytes] = ..., hash: _Optional[bytes] = ..., segment_hash: _Optional[bytes] = ...) -> None: ...

class AppendSession(_message.Message):
    __slots__ = ("sequence", "chain", "backup", "unused")
    SEQUENCE_FIELD_NUMBER: _ClassVar[int]
    CHAIN_FIELD_NUMBER: _ClassVar[int]
    BACKUP_FIELD_NUMBER: _ClassVar[int]
    UNUSED_FIELD_NUMBER: _ClassVar[int]
    sequence: int
    chain: SessionChain
    backup: bytes
    unused: bool
    def __init__(self, sequence: _Optional[int] = ..., chain: _Optional[_Union[SessionChain, _Mapping]] = ..., backup: _Optional[bytes] = ..., unused: bool = ...) -> None: ...

class CloseSession(_message.Message):
    __slots__ = ("forced", "requester")
    FORCED_FIELD_NUMBER: _ClassVar[int]
    REQUESTER_FIELD_NUMBER: _ClassVar[int]
    forced: bool
    requester: str
    def __init__(self, forced: bool = ..., requester: _Optional[str] = ...) -> None: ...

class RetainSession(_message.Message):
    __slots__ = ("ttl_ms",)
    TTL_MS_FIELD_NUMBER: _ClassVar[int]
    ttl_ms: int
    def __init__(self, ttl_ms: _Optional[int] = ...) -> None: ...

class PrepareMigration(_message.Message):
    __slots__ = ("migration", "target", "requester", "bytes_per_second", "tier", "timeout_ms", "pin")
    MIGRATION_FIELD_NUMBER: _ClassVar[int]
    TARGET_FIELD_NUMBER: _ClassVar[int]
    REQUESTER_FIELD_NUMBER: _ClassVar[int]
    BYTES_PER_SECOND_FIELD_NUMBER: _ClassVar[int]
    TIER_FIELD_NUMBER: _ClassVar[int]
    TIMEOUT_MS_FIELD_NUMBER: _ClassVar[int]
    PIN_FIELD_NUMBER: _ClassVar[int]
    migration: bytes
    target: bytes
    requester: str
    bytes_per_second: int
    tier: _types_pb2.Tier
    timeout_ms: int
    pin: bool
    def __init__(self, migration: _Optional[bytes] = ..., target: _Optional[bytes] = ..., requester: _Optional[str] = ..., bytes_per_second: _Optional[int] = ..., tier: _Optional[_Union[_types_pb2.Tier, str]] = ..., timeout_ms: _Optional[int] = ..., pin: bool = ...) -> None: ...

class FreezeMigration(_message.Message):
    __slots__ = ("migration",)
    MIGRATION_FIELD_NUMBER: _ClassVar[int]
    migration: bytes
    def __init__(self, migration: _Optional[bytes] = ...) -> None: ...

class CommitMigration(_message.Message):
    __slots__ = ("migration",)
    MIGRATION_FIELD_NUMBER: _ClassVar[int]
    migration: bytes
    def __init__(self, migration: _Optional[bytes] = ...) -> None: ...

class AbortMigration(_message.Message):
    __slots__ = ("migration",)
    MIGRATION_FIELD_NUMBER: _ClassVar[int]
    migration: bytes
    def __init__(self, migration: _Optional[bytes] = ...) -> None: ...

class TakeOver(_message.Message):
    __slots__ = ("chain", "requester", "sequence")
    CHAIN_FIELD_NUMBER: _ClassVar[int]
    REQUESTER_FIELD_NUMBER: _ClassVar[int]
    SEQUENCE_FIELD_NUMBER: _ClassVar[int]
    chain: SessionChain
    requester: str
    sequence: int
    def __init__(self, chain: _Optional[_Union[SessionChain, _Mapping]] = ..., requester: _Optional[str] = ..., sequence: _Optional[int] = ...) -> None: ...

class ChangeNamespace(_message.Message):
    __slots__ = ("namespace_id", "requester")
    NAMESPACE_ID_FIELD_NUMBER: _ClassVar[int]
    REQUESTER_FIELD_NUMBER: _ClassVar[int]
    namespace_id: bytes
    requester: str
    def __init__(self, namespace_id: _Optional[bytes] = ..., requester: _Optional[str] = ...) -> None: ...

class ExpireSessions(_message.Message):
    __slots__ = ("sessions", "used_unix_ms")
    SESSIONS_FIELD_NUMBER: _ClassVar[int]
    USED_UNIX_MS_FIELD_NUMBER: _ClassVar[int]
    sessions: _containers.RepeatedScalarFieldContainer[str]
    used_unix_ms: _containers.RepeatedScalarFieldContainer[int]
    def __init__(self, sessions: _Optional[_Iterable[str]] = ..., used_unix_ms: _Optional[_Iterable[int]] = ...) -> None: ...

class SessionRecord(_message.Message):
    __slots__ = ("session", "namespace_id", "owner", "epoch", "sequence", "state", "chain", "retention", "used_unix_ms", "migration", "target", "backup", "opened_unix_ms", "migrations", "migration_requester", "migration_bytes_per_second", "migration_tier", "migration_deadline_unix_ms", "pinned", "migration_pins", "first_epoch", "namespace_changed_unix_ms", "pinned_until_unix_ms")
    SESSION_FIELD_NUMBER: _ClassVar[int]
    NAMESPACE_ID_FIELD_NUMBER: _ClassVar[int]
    OWNER_FIELD_NUMBER: _ClassVar[int]
    EPOCH_FIELD_NUMBER: _ClassVar[int]
    SEQUENCE_FIELD_NUMBER: _ClassVar[int]
    STATE_FIELD_NUMBER: _ClassVar[int]
    CHAIN_FIELD_NUMBER: _ClassVar[int]
    RETENTION_FIELD_NUMBER: _ClassVar[int]
    USED_UNIX_MS_FIELD_NUMBER: _ClassVar[int]
    MIGRATION_FIELD_NUMBER: _ClassVar[int]
    TARGET_FIELD_NUMBER: _ClassVar[int]
    BACKUP_FIELD_NUMBER: _ClassVar[int]
    OPENED_UNIX_MS_FIELD_NUMBER: _ClassVar[int]
    MIGRATIONS_FIELD_NUMBER: _ClassVar[int]
    MIGRATION_REQUESTER_FIELD_NUMBER: _ClassVar[int]
    MIGRATION_BYTES_PER_SECOND_FIELD_NUMBER: _ClassVar[int]
    MIGRATION_TIER_FIELD_NUMBER: _ClassVar[int]
    MIGRATION_DEADLINE_UNIX_MS_FIELD_NUMBER: _ClassVar[int]
    PINNED_FIELD_NUMBER: _ClassVar[int]
    MIGRATION_PINS_FIELD_NUMBER: _ClassVar[int]
    FIRST_EPOCH_FIELD_NUMBER: _ClassVar[int]
    NAMESPACE_CHANGED_UNIX_MS_FIELD_NUMBER: _ClassVar[int]
    PINNED_UNTIL_UNIX_MS_FIELD_NUMBER: _ClassVar[int]
    session: str
    namespace_id: bytes
    owner: bytes
    epoch: int
    sequence: int
    state: SessionState
    chain: SessionChain
    retention: RetainSession
    used_unix_ms: int
    migration: bytes
    target: bytes
    backup: bytes
    opened_unix_ms: int
    migrations: int
    migration_requester: str
    migration_bytes_per_second: int
    migration_tier: _types_pb2.Tier
    migration_deadline_unix_ms: int
    pinned: bool
    migration_pins: bool
    first_epoch: int
    namespace_changed_unix_ms: int
    pinned_until_unix_ms: int
    def __init__(self, session: _Optional[str] = ..., namespace_id: _Optional[bytes] = ..., owner: _Optional[bytes] = ..., epoch: _Optional[int] = ..., sequence: _Optional[int] = ..., state: _Optional[_Union[SessionState, str]] = ..., chain: _Optional[_Union[SessionChain, _Mapping]] = ..., retention: _Optional[_Union[RetainSession, _Mapping]] = ..., used_unix_ms: _Optional[int] = ..., migration: _Optional[bytes] = ..., target: _Optional[bytes] = ..., backup: _Optional[bytes] = ..., opened_unix_ms: _Optional[int] = ..., migrations: _Optional[int] = ..., migration_requester: _Optional[str] = ..., migration_bytes_per_second: _Optional[int] = ..., migration_tier: _Optional[_Union[_types_pb2.Tier, str]] = ..., migration_deadline_unix_ms: _Optional[int] = ..., pinned: bool = ..., migration_pins: bool = ..., first_epoch: _Optional[int] = ..., namespace_changed_unix_ms: _Optional[int] = ..., pinned_until_unix_ms: _Optional[int] = ...) -> None: ...

class PlanOptions(_message.Message):
    __slots__ = ("node_bytes_per_second", "total_bytes_per_second", "deadline_ms", "hot_window_ms")
    NODE_BYTES_PER_SECOND_FIELD_NUMBER: _ClassVar[int]
    TOTAL_BYTES_PER_SECOND_FIELD_NUMBER: _ClassVar[int]
    DEADLINE_MS_FIELD_NUMBER: _ClassVar[int]
    HOT_WINDOW_MS_FIELD_NUMBER: _ClassVar[int]
    node_bytes_per_second: int
    total_bytes_per_second: int
    deadline_ms: int
    hot_window_ms: int
    def __init__(self, node_bytes_per_second: _Optional[int] = ..., total_bytes_per_second: _Optional[int] = ..., deadline_ms: _Optional[int] = ..., hot_window_ms: _Optional[int] = ...) -> None: ...

class PlanStep(_message.Message):
    __slots__ = ("session", "epoch", "to", "bytes", "rationale", "state", "reason", "done_bytes")
    SESSION_FIELD_NUMBER: _ClassVar[int]
    EPOCH_FIELD_NUMBER: _ClassVar[int]
    FROM_FIELD_NUMBER: _ClassVar[int]
    TO_FIELD_NUMBER: _ClassVar[int]
    BYTES_FIELD_NUMBER: _ClassVar[int]
    RATIONALE_FIELD_NUMBER: _ClassVar[int]
    STATE_FIELD_NUMBER: _ClassVar[int]
    REASON_FIELD_NUMBER: _ClassVar[int]
    DONE_BYTES_FIELD_NUMBER: _ClassVar[int]
    session: str
    epoch: int
    to: bytes
    bytes: int
    rationale: str
    state: StepState
    reason: str
    done_bytes: int
    def __init__(self, session: _Optional[str] = ..., epoch: _Optional[int] = ..., to: _Optional[bytes] = ..., bytes: _Optional[int] = ..., rationale: _Optional[str] = ..., state: _Optional[_Union[StepState, str]] = ..., reason: _Optional[str] = ..., done_bytes: _Optional[int] = ..., **kwargs) -> None: ...

class PlanRecord(_message.Message):
    __slots__ = ("plan", "kind", "node", "options", "requester", "steps", "state", "reason", "round", "started_unix_ms", "ended_unix_ms", "migrated_sessions", "copied_bytes", "remaining_bytes", "remaining_sessions", "evacuated_bytes", "left")
    PLAN_FIELD_NUMBER: _ClassVar[int]
    KIND_FIELD_NUMBER: _ClassVar[int]
    NODE_FIELD_NUMBER: _ClassVar[int]
    OPTIONS_FIELD_NUMBER: _ClassVar[int]
    REQUESTER_FIELD_NUMBER: _ClassVar[int]
    STEPS_FIELD_NUMBER: _ClassVar[int]
    STATE_FIELD_NUMBER: _ClassVar[int]
    REASON_FIELD_NUMBER: _ClassVar[int]
    ROUND_FIELD_NUMBER: _ClassVar[int]
    STARTED_UNIX_MS_FIELD_NUMBER: _ClassVar[int]
    ENDED_UNIX_MS_FIELD_NUMBER: _ClassVar[int]
    MIGRATED_SESSIONS_FIELD_NUMBER: _ClassVar[int]
    COPIED_BYTES_FIELD_NUMBER: _ClassVar[int]
    REMAINING_BYTES_FIELD_NUMBER: _ClassVar[int]
    REMAINING_SESSIONS_FIELD_NUMBER: _ClassVar[int]
    EVACUATED_BYTES_FIELD_NUMBER: _ClassVar[int]
    LEFT_FIELD_NUMBER: _ClassVar[int]
    plan: bytes
    kind: PlanKind
    node: bytes
    options: PlanOptions
    requester: str
    steps: _containers.RepeatedCompositeFieldContainer[PlanStep]
    state: PlanState
    reason: str
    round: int
    started_unix_ms: int
    ended_unix_ms: int
    migrated_sessions: int
    copied_bytes: int
    remaining_bytes: int
    remaining_sessions: int
    evacuated_bytes: int
    left: _containers.RepeatedCompositeFieldContainer[LeftBlocks]
    def __init__(self, plan: _Optional[bytes] = ..., kind: _Optional[_Union[PlanKind, str]] = ..., node: _Optional[bytes] = ..., options: _Optional[_Union[PlanOptions, _Mapping]] = ..., requester: _Optional[str] = ..., steps: _Optional[_Iterable[_Union[PlanStep, _Mapping]]] = ..., state: _Optional[_Union[PlanState, str]] = ..., reason: _Optional[str] = ..., round: _Optional[int] = ..., started_unix_ms: _Optional[int] = ..., ended_unix_ms: _Optional[int] = ..., migrated_sessions: _Optional[int] = ..., copied_bytes: _Optional[int] = ..., remaining_bytes: _Optional[int] = ..., remaining_sessions: _Optional[int] = ..., evacuated_bytes: _Optional[int] = ..., left: _Optional[_Iterable[_Union[LeftBlocks, _Mapping]]] = ...) -> None: ...

class LeftBlocks(_message.Message):
    __slots__ = ("tenant", "cause", "blocks", "bytes", "min_idle_ms", "max_idle_ms", "priority_blocks")
    TENANT_FIELD_NUMBER: _ClassVar[int]
    CAUSE_FIELD_NUMBER: _ClassVar[int]
    BLOCKS_FIELD_NUMBER: _ClassVar[int]
    BYTES_FIELD_NUMBER: _ClassVar[int]
    MIN_IDLE_MS_FIELD_NUMBER: _ClassVar[int]
    MAX_IDLE_MS_FIELD_NUMBER: _ClassVar[int]
    PRIORITY_BLOCKS_FIELD_NUMBER: _ClassVar[int]
    tenant: str
    cause: LeftCause
    blocks: int
    bytes: int
    min_idle_ms: int
    max_idle_ms: int
    priority_blocks: int
    def __init__(self, tenant: _Optional[str] = ..., cause: _Optional[_Union[LeftCause, str]] = ..., blocks: _Optional[int] = ..., bytes: _Optional[int] = ..., min_idle_ms: _Optional[int] = ..., max_idle_ms: _Optional[int] = ..., priority_blocks: _Optional[int] = ...) -> None: ...

class StartPlan(_message.Message):
    __slots__ = ("plan",)
    PLAN_FIELD_NUMBER: _ClassVar[int]
    plan: PlanRecord
    def __init__(self, plan: _Optional[_Union[PlanRecord, _Mapping]] = ...) -> None: ...

class UpdatePlanSteps(_message.Message):
    __slots__ = ("plan", "round", "results")
    PLAN_FIELD_NUMBER: _ClassVar[int]
    ROUND_FIELD_NUMBER: _ClassVar[int]
    RESULTS_FIELD_NUMBER: _ClassVar[int]
    plan: bytes
    round: int
    results: _containers.RepeatedCompositeFieldContainer[StepResult]
    def __init__(self, plan: _Optional[bytes] = ..., round: _Optional[int] = ..., results: _Optional[_Iterable[_Union[StepResult, _Mapping]]] = ...) -> None: ...

class StepResult(_message.Message):
    __slots__ = ("step", "state", "reason", "done_bytes")
    STEP_FIELD_NUMBER: _ClassVar[int]
    STATE_FIELD_NUMBER: _ClassVar[int]
    REASON_FIELD_NUMBER: _ClassVar[int]
    DONE_BYTES_FIELD_NUMBER: _ClassVar[int]
    step: int
    state: StepState
    reason: str
    done_bytes: int
    def __init__(self, step: _Optional[int] = ..., state: _Optional[_Union[StepState, str]] = ..., reason: _Optional[str] = ..., done_bytes: _Optional[int] = ...) -> None: ...

class StartPlanRound(_message.Message):
    __slots__ = ("plan", "round", "steps", "evacuated_bytes")
    PLAN_FIELD_NUMBER: _ClassVar[int]
    ROUND_FIELD_NUMBER: _ClassVar[int]
    STEPS_FIELD_NUMBER: _ClassVar[int]
    EVACUATED_BYTES_FIELD_NUMBER: _ClassVar[int]
    plan: bytes
    round: int
    steps: _containers.RepeatedCompositeFieldContainer[PlanStep]
    evacuated_bytes: int
    def __init__(self, plan: _Optional[bytes] = ..., round: _Optional[int] = ..., steps: _Optional[_Iterable[_Union[PlanStep, _Mapping]]] = ..., evacuated_bytes: _Optional[int] = ...) -> None: ...

class SetPlanState(_message.Message):
    __slots__ = ("plan", "state", "reason", "requester", "remaining_bytes", "remaining_sessions", "evacuated_bytes", "left")
    PLAN_FIELD_NUMBER: _ClassVar[int]
    STATE_FIELD_NUMBER: _ClassVar[int]
    REASON_FIELD_NUMBER: _ClassVar[int]
    REQUESTER_FIELD_NUMBER: _ClassVar[int]
    REMAINING_BYTES_FIELD_NUMBER: _ClassVar[int]
    REMAINING_SESSIONS_FIELD_NUMBER: _ClassVar[int]
    EVACUATED_BYTES_FIELD_NUMBER: _ClassVar[int]
    LEFT_FIELD_NUMBER: _ClassVar[int]
    plan: bytes
    state: PlanState
    reason: str
    requester: str
    remaining_bytes: int
    remaining_sessions: int
    evacuated_bytes: int
    left: _containers.RepeatedCompositeFieldContainer[LeftBlocks]
    def __init__(self, plan: _Optional[bytes] = ..., state: _Optional[_Union[PlanState, str]] = ..., reason: _Optional[str] = ..., requester: _Optional[str] = ..., remaining_bytes: _Optional[int] = ..., remaining_sessions: _Optional[int] = ..., evacuated_bytes: _Optional[int] = ..., left: _Optional[_Iterable[_Union[LeftBlocks, _Mapping]]] = ...) -> None: ...

class SetPlanOptions(_message.Message):
    __slots__ = ("plan", "options", "requester")
    PLAN_FIELD_NUMBER: _ClassVar[int]
    OPTIONS_FIELD_NUMBER: _ClassVar[int]
    REQUESTER_FIELD_NUMBER: _ClassVar[int]
    plan: bytes
    options: PlanOptions
    requester: str
    def __init__(self, plan: _Optional[bytes] = ..., options: _Optional[_Union[PlanOptions, _Mapping]] = ..., requester: _Optional[str] = ...) -> None: ...

class UndrainNode(_message.Message):
    __slots__ = ("node", "requester")
    NODE_FIELD_NUMBER: _ClassVar[int]
    REQUESTER_FIELD_NUMBER: _ClassVar[int]
    node: bytes
    requester: str
    def __init__(self, node: _Optional[bytes] = ..., requester: _Optional[str] = ...) -> None: ...

class AppendAudit(_message.Message):
    __slots__ = ("requester", "action", "subject", "outcome")
    REQUESTER_FIELD_NUMBER: _ClassVar[int]
    ACTION_FIELD_NUMBER: _ClassVar[int]
    SUBJECT_FIELD_NUMBER: _ClassVar[int]
    OUTCOME_FIELD_NUMBER: _ClassVar[int]
    requester: str
    action: str
    subject: str
    outcome: str
    def __init__(self, requester: _Optional[str] = ..., action: _Optional[str] = ..., subject: _Optional[str] = ..., outcome: _Optional[str] = ...) -> None: ...

class AuditRecord(_message.Message):
    __slots__ = ("number", "unix_ms", "requester", "action", "subject", "outcome", "by_engine")
    NUMBER_FIELD_NUMBER: _ClassVar[int]
    UNIX_MS_FIELD_NUMBER: _ClassVar[int]
    REQUESTER_FIELD_NUMBER: _ClassVar[int]
    ACTION_FIELD_NUMBER: _ClassVar[int]
    SUBJECT_FIELD_NUMBER: _ClassVar[int]
    OUTCOME_FIELD_NUMBER: _ClassVar[int]
    BY_ENGINE_FIELD_NUMBER: _ClassVar[int]
    number: int
    unix_ms: int
    requester: str
    action: str
    subject: str
    outcome: str
    by_engine: bool
    def __init__(self, number: _Optional[int] = ..., unix_ms: _Optional[int] = ..., requester: _Optional[str] = ..., action: _Optional[str] = ..., subject: _Optional[str] = ..., outcome: _Optional[str] = ..., by_engine: bool = ...) -> None: ...

class AuditRecords(_message.Message):
    __slots__ = ("records",)
    RECORDS_FIELD_NUMBER: _ClassVar[int]
    records: _containers.RepeatedCompositeFieldContainer[AuditRecord]
    def __init__(self, records: _Optional[_Iterable[_Union[AuditRecord, _Mapping]]] = ...) -> None: ...

class DirectoryRecord(_message.Message):
    __slots__ = ("header", "node", "namespace", "claims", "requests", "end", "session", "plan", "audit")
    HEADER_FIELD_NUMBER: _ClassVar[int]
    NODE_FIELD_NUMBER: _ClassVar[int]
    NAMESPACE_FIELD_NUMBER: _ClassVar[int]
    CLAIMS_FIELD_NUMBER: _ClassVar[int]
    REQUESTS_FIELD_NUMBER: _ClassVar[int]
    END_FIELD_NUMBER: _ClassVar[int]
    SESSION_FIELD_NUMBER: _ClassVar[int]
    PLAN_FIELD_NUMBER: _ClassVar[int]
    AUDIT_FIELD_NUMBER: _ClassVar[int]
    header: SnapshotHeader
    node: NodeRecord
    namespace: NamespaceRecord
    claims: ClaimsRecord
    requests: RequestsRecord
    end: SnapshotEnd
    session: SessionRecord
    plan: PlanRecord
    audit: AuditRecords
    def __init__(self, header: _Optional[_Union[SnapshotHeader, _Mapping]] = ..., node: _Optional[_Union[NodeRecord, _Mapping]] = ..., namespace: _Optional[_Union[NamespaceRecord, _Mapping]] = ..., claims: _Optional[_Union[ClaimsRecord, _Mapping]] = ..., requests: _Optional[_Union[RequestsRecord, _Mapping]] = ..., end: _Optional[_Union[SnapshotEnd, _Mapping]] = ..., session: _Optional[_Union[SessionRecord, _Mapping]] = ..., plan: _Optional[_Union[PlanRecord, _Mapping]] = ..., audit: _Optional[_Union[AuditRecords, _Mapping]] = ...) -> None: ...

class SnapshotHeader(_message.Message):
    __slots__ = ("version", "now_unix_ms", "applied", "log_index", "log_term", "max_claims", "closed_epoch", "purges")
    VERSION_FIELD_NUMBER: _ClassVar[int]
    NOW_UNIX_MS_FIELD_NUMBER: _ClassVar[int]
    APPLIED_FIELD_NUMBER: _ClassVar[int]
    LOG_INDEX_FIELD_NUMBER: _ClassVar[int]
    LOG_TERM_FIELD_NUMBER: _ClassVar[int]
    MAX_CLAIMS_FIELD_NUMBER: _ClassVar[int]
    CLOSED_EPOCH_FIELD_NUMBER: _ClassVar[int]
    PURGES_FIELD_NUMBER: _ClassVar[int]
    version: int
    now_unix_ms: int
    applied: int
    log_index: int
    log_term: int
    max_claims: int
    closed_epoch: int
    purges: _containers.RepeatedCompositeFieldContainer[PurgeRecord]
    def __init__(self, version: _Optional[int] = ..., now_unix_ms: _Optional[int] = ..., applied: _Optional[int] = ..., log_index: _Optional[int] = ..., log_term: _Optional[int] = ..., max_claims: _Optional[int] = ..., closed_epoch: _Optional[int] = ..., purges: _Optional[_Iterable[_Union[PurgeRecord, _Mapping]]] = ...) -> None: ...

class NodeRecord(_message.Message):
    __slots__ = ("joined", "state", "since_unix_ms", "sequence", "gap", "number", "cordon", "removed", "successor", "stop_phase", "remove_at_unix_ms")
    JOINED_FIELD_NUMBER: _ClassVar[int]
    STATE_FIELD_NUMBER: _ClassVar[int]
    SINCE_UNIX_MS_FIELD_NUMBER: _ClassVar[int]
    SEQUENCE_FIELD_NUMBER: _ClassVar[int]
    GAP_FIELD_NUMBER: _ClassVar[int]
    NUMBER_FIELD_NUMBER: _ClassVar[int]
    CORDON_FIELD_NUMBER: _ClassVar[int]
    REMOVED_FIELD_NUMBER: _ClassVar[int]
    SUCCESSOR_FIELD_NUMBER: _ClassVar[int]
    STOP_PHASE_FIELD_NUMBER: _ClassVar[int]
    REMOVE_AT_UNIX_MS_FIELD_NUMBER: _ClassVar[int]
    joined: JoinNode
    state: NodeState
    since_unix_ms: int
    sequence: int
    gap: bool
    number: int
    cordon: Cordon
    removed: bool
    successor: bytes
    stop_phase: StopPhase
    remove_at_unix_ms: int
    def __init__(self, joined: _Optional[_Union[JoinNode, _Mapping]] = ..., state: _Optional[_Union[NodeState, str]] = ..., since_unix_ms: _Optional[int] = ..., sequence: _Optional[int] = ..., gap: bool = ..., number: _Optional[int] = ..., cordon: _Optional[_Union[Cordon, str]] = ..., removed: bool = ..., successor: _Optional[bytes] = ..., stop_phase: _Optional[_Union[StopPhase, str]] = ..., remove_at_unix_ms: _Optional[int] = ...) -> None: ...

class NamespaceRecord(_message.Message):
    __slots__ = ("namespace", "since_unix_ms", "aliases")
    NAMESPACE_FIELD_NUMBER: _ClassVar[int]
    SINCE_UNIX_MS_FIELD_NUMBER: _ClassVar[int]
    ALIASES_FIELD_NUMBER: _ClassVar[int]
    namespace: bytes
    since_unix_ms: int
    aliases: _containers.RepeatedScalarFieldContainer[str]
    def __init__(self, namespace: _Optional[bytes] = ..., since_unix_ms: _Optional[int] = ..., aliases: _Optional[_Iterable[str]] = ...) -> None: ...

class ClaimsRecord(_message.Message):
    __slots__ = ("shard", "claims")
    SHARD_FIELD_NUMBER: _ClassVar[int]
    CLAIMS_FIELD_NUMBER: _ClassVar[int]
    shard: int
    claims: bytes
    def __init__(self, shard: _Optional[int] = ..., claims: _Optional[bytes] = ...) -> None: ...

class RequestsRecord(_message.Message):
    __slots__ = ("request_ids", "results")
    REQUEST_IDS_FIELD_NUMBER: _ClassVar[int]
    RESULTS_FIELD_NUMBER: _ClassVar[int]
    request_ids: bytes
    results: bytes
    def __init__(self, request_ids: _Optional[bytes] = ..., results: _Optional[bytes] = ...) -> None: ...

class SnapshotEnd(_message.Message):
    __slots__ = ("state_hash",)
    STATE_HASH_FIELD_NUMBER: _ClassVar[int]
    state_hash: bytes
    def __init__(self, state_hash: _Optional[bytes] = ...) -> None: ...

class NamespaceSelector(_message.Message):
    __slots__ = ("tenant", "model", "namespace_id")
    TENANT_FIELD_NUMBER: _ClassVar[int]
    MODEL_FIELD_NUMBER: _ClassVar[int]
    NAMESPACE_ID_FIELD_NUMBER: _ClassVar[int]
    tenant: str
    model: str
    namespace_id: bytes
    def __init__(self, tenant: _Optional[str] = ..., model: _Optional[str] = ..., namespace_id: _Optional[bytes] = ...) -> None: ...

class PurgeNamespaces(_message.Message):
    __slots__ = ("selector", "requester", "generation", "reinstated", "adopted_as")
    SELECTOR_FIELD_NUMBER: _ClassVar[int]
    REQUESTER_FIELD_NUMBER: _ClassVar[int]
    GENERATION_FIELD_NUMBER: _ClassVar[int]
    REINSTATED_FIELD_NUMBER: _ClassVar[int]
    ADOPTED_AS_FIELD_NUMBER: _ClassVar[int]
    selector: NamespaceSelector
    requester: str
    generation: int
    reinstated: bool
    adopted_as: int
    def __init__(self, selector: _Optional[_Union[NamespaceSelector, _Mapping]] = ..., requester: _Optional[str] = ..., generation: _Optional[int] = ..., reinstated: bool = ..., adopted_as: _Optional[int] = ...) -> None: ...

class PurgeRecord(_message.Message):
    __slots__ = ("selector", "generation", "adopted_as")
    SELECTOR_FIELD_NUMBER: _ClassVar[int]
    GENERATION_FIELD_NUMBER: _ClassVar[int]
    ADOPTED_AS_FIELD_NUMBER: _ClassVar[int]
    selector: NamespaceSelector
    generation: int
    adopted_as: int
    def __init__(self, selector: _Optional[_Union[NamespaceSelector, _Mapping]] = ..., generation: _Optional[int] = ..., adopted_as: _Optional[int] = ...) -> None: ...
