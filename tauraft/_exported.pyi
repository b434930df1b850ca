# Generated from tauraft/__init__.py by `python -m tauraft.util.twin`; change that file, not this one.
from tauraft.errors import (
    AlreadyClosed as AlreadyClosed,
    BrokenBarrier as BrokenBarrier,
    CommandFailed as CommandFailed,
    Compacted as Compacted,
    CompareFailed as CompareFailed,
    DataDirectoryError as DataDirectoryError,
    Deadlock as Deadlock,
    ForkedProcess as ForkedProcess,
    InvalidArgument as InvalidArgument,
    InvalidBarrier as InvalidBarrier,
    InvalidCommand as InvalidCommand,
    InvalidNamespace as InvalidNamespace,
    InvalidOption as InvalidOption,
    InvalidSpec as InvalidSpec,
    InvalidTimeout as InvalidTimeout,
    LeadershipLost as LeadershipLost,
    LockLost as LockLost,
    MemberExists as MemberExists,
    Mismatch as Mismatch,
    NoCandidate as NoCandidate,
    NoLeader as NoLeader,
    NotHolder as NotHolder,
    NotLeader as NotLeader,
    Outcome as Outcome,
    Overloaded as Overloaded,
    PluginMissing as PluginMissing,
    PluginOutdated as PluginOutdated,
    PluginSuspended as PluginSuspended,
    QueueEmpty as QueueEmpty,
    QuotaExceeded as QuotaExceeded,
    Refused as Refused,
    SessionLost as SessionLost,
    Shutdown as Shutdown,
    SplitBrain as SplitBrain,
    StaleClaim as StaleClaim,
    StaleToken as StaleToken,
    Suspended as Suspended,
    TauraftError as TauraftError,
    TooLarge as TooLarge,
    TooManyOutstanding as TooManyOutstanding,
    Unavailable as Unavailable,
    UpgradeRefused as UpgradeRefused,
    WaitTimeout as WaitTimeout,
    WrongKey as WrongKey,
)
from tauraft.facade._blocking.cluster import Client as Client, Cluster as Cluster, Node as Node
from tauraft.facade._blocking.primitives import Past as Past, Primitives as Primitives, Session as Session
from tauraft.facade.cluster import AsyncClient as AsyncClient, AsyncCluster as AsyncCluster, AsyncNode as AsyncNode
from tauraft.facade.primitives import (
    AsyncPast as AsyncPast,
    AsyncPrimitives as AsyncPrimitives,
    AsyncSession as AsyncSession,
)
from tauraft.fsm import Command as Command, Query as Query
from tauraft.handle import (
    AsyncSignal as AsyncSignal,
    AsyncSubmitter as AsyncSubmitter,
    AsyncWatch as AsyncWatch,
    Signal as Signal,
    Submitter as Submitter,
    Watch as Watch,
)
from tauraft.holds import AsyncHold as AsyncHold, AsyncHoldDecorator as AsyncHoldDecorator
from tauraft.holds.blocking import Hold as Hold, HoldDecorator as HoldDecorator
from tauraft.hookspecs import hookimpl as hookimpl
from tauraft.types import (
    Bytes as Bytes,
    Consistency as Consistency,
    Examination as Examination,
    Finding as Finding,
    Member as Member,
    MemberHealth as MemberHealth,
    MemberKeys as MemberKeys,
    Owner as Owner,
    Page as Page,
    Revision as Revision,
    Rows as Rows,
    Sample as Sample,
    Status as Status,
    StopVerdict as StopVerdict,
    TableInfo as TableInfo,
)
from tauraft_primitives.barriers._blocking import (
    CyclicBarrier as CyclicBarrier,
    DoubleBarrier as DoubleBarrier,
    Gate as Gate,
    Latch as Latch,
)
from tauraft_primitives.barriers.handle import (
    AsyncCyclicBarrier as AsyncCyclicBarrier,
    AsyncDoubleBarrier as AsyncDoubleBarrier,
    AsyncGate as AsyncGate,
    AsyncLatch as AsyncLatch,
)
from tauraft_primitives.barriers.messages import (
    BarrierInfo as BarrierInfo,
    GateInfo as GateInfo,
    LatchInfo as LatchInfo,
    OnLoss as OnLoss,
)
from tauraft_primitives.counters._blocking import Counter as Counter, Ids as Ids
from tauraft_primitives.counters.handle import AsyncCounter as AsyncCounter, AsyncIds as AsyncIds
from tauraft_primitives.cron._blocking import Schedules as Schedules, Tick as Tick
from tauraft_primitives.cron.handle import AsyncSchedules as AsyncSchedules, AsyncTick as AsyncTick
from tauraft_primitives.cron.messages import JobInfo as JobInfo, TickRow as TickRow, TickState as TickState
from tauraft_primitives.elections._blocking import (
    Election as Election,
    Leading as Leading,
    RaftLeadership as RaftLeadership,
    Term as Term,
)
from tauraft_primitives.elections.handle import (
    AsyncElection as AsyncElection,
    AsyncLeading as AsyncLeading,
    AsyncRaftLeadership as AsyncRaftLeadership,
    AsyncTerm as AsyncTerm,
)
from tauraft_primitives.elections.messages import ElectionInfo as ElectionInfo, Leader as Leader
from tauraft_primitives.groups._blocking import Group as Group, Membership as Membership
from tauraft_primitives.groups.handle import AsyncGroup as AsyncGroup, AsyncMembership as AsyncMembership
from tauraft_primitives.groups.messages import GroupInfo as GroupInfo, GroupMember as GroupMember
from tauraft_primitives.kv._blocking import KV as KV
from tauraft_primitives.kv.handle import AsyncKV as AsyncKV, Batch as Batch
from tauraft_primitives.kv.messages import (
    Compare as Compare,
    Entry as Entry,
    KeySize as KeySize,
    LeaseInfo as LeaseInfo,
    PutResult as PutResult,
    TransactionResult as TransactionResult,
)
from tauraft_primitives.kv.transaction import Transaction as Transaction
from tauraft_primitives.leases._blocking import Lease as Lease
from tauraft_primitives.leases.handle import AsyncLease as AsyncLease
from tauraft_primitives.locks._blocking import Lock as Lock, LockAll as LockAll
from tauraft_primitives.locks.handle import AsyncLock as AsyncLock, AsyncLockAll as AsyncLockAll
from tauraft_primitives.locks.messages import LockBreak as LockBreak, LockInfo as LockInfo
from tauraft_primitives.once._blocking import Once as Once, Turn as Turn
from tauraft_primitives.once.handle import AsyncOnce as AsyncOnce, AsyncTurn as AsyncTurn
from tauraft_primitives.once.messages import OnceInfo as OnceInfo
from tauraft_primitives.partitions._blocking import Partition as Partition, Partitioner as Partitioner
from tauraft_primitives.partitions.handle import AsyncPartition as AsyncPartition, AsyncPartitioner as AsyncPartitioner
from tauraft_primitives.partitions.messages import PartitionInfo as PartitionInfo, PartitionsInfo as PartitionsInfo
from tauraft_primitives.queues._blocking import Claim as Claim, Queue as Queue
from tauraft_primitives.queues.handle import (
    AsyncClaim as AsyncClaim,
    AsyncClaiming as AsyncClaiming,
    AsyncQueue as AsyncQueue,
)
from tauraft_primitives.queues.messages import (
    Enqueued as Enqueued,
    Item as Item,
    ItemChange as ItemChange,
    ItemInfo as ItemInfo,
    QueueStats as QueueStats,
)
from tauraft_primitives.rates._blocking import RateLimit as RateLimit
from tauraft_primitives.rates.handle import AsyncRateLimit as AsyncRateLimit
from tauraft_primitives.rates.messages import RateInfo as RateInfo
from tauraft_primitives.rwlocks._blocking import (
    RwDecorators as RwDecorators,
    RwHold as RwHold,
    RwLock as RwLock,
    RwMode as RwMode,
)
from tauraft_primitives.rwlocks.handle import (
    AsyncRwDecorators as AsyncRwDecorators,
    AsyncRwHold as AsyncRwHold,
    AsyncRwLock as AsyncRwLock,
    AsyncRwMode as AsyncRwMode,
)
from tauraft_primitives.rwlocks.messages import RwLockInfo as RwLockInfo
from tauraft_primitives.semaphores._blocking import Semaphore as Semaphore
from tauraft_primitives.semaphores.handle import AsyncSemaphore as AsyncSemaphore
from tauraft_primitives.semaphores.messages import SemaphoreInfo as SemaphoreInfo

from . import (
    backup_stores as backup_stores,
    cli as cli,
    client as client,
    commands as commands,
    config as config,
    console as console,
    core as core,
    discovery as discovery,
    engine as engine,
    errors as errors,
    events as events,
    facade as facade,
    fencing as fencing,
    formation as formation,
    fsm as fsm,
    handle as handle,
    holds as holds,
    hookspecs as hookspecs,
    http as http,
    keys as keys,
    limits as limits,
    node as node,
    protocol as protocol,
    records as records,
    server as server,
    simulator as simulator,
    storage as storage,
    testing as testing,
    tracing as tracing,
    transport as transport,
    types as types,
    util as util,
)
