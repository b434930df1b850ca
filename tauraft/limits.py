"""The limits of the library: how large things may be, and how many, each with the reason for its value."""

from __future__ import annotations

from typing import Final

KIB: Final = 1 << 10
MIB: Final = 1 << 20
SECOND_NS: Final = 1_000_000_000

# More than all that is ever wrapped around one thing: msgpack's lengths and tags, stamps, ids of peers and clusters.
WRAPPING_BYTES: Final = 4 * KIB

# Commands of one session whose answers its client has not acknowledged. A client has at most 10,000 commands under way, and acknowledges
# every 1,024. It is also how many sequences one command can name as still wanted, in 9 bytes each (docs/internals/sessions.md).
MAX_OUTSTANDING: Final = 16_384

# Bytes of these answers, and of the payloads of commands that wait: four of the largest answers. Beyond that, a session's commands are
# refused. The last one accepted may be as large as allowed, so the session's row in a snapshot stays below 48 MiB.
MAX_SESSION_BYTES: Final = 32 * MIB

# Measurements of one plugin, such as five of each queue. Nothing else runs while they are taken: about 5 ms for so many.
MAX_MEASUREMENTS: Final = 1_000

# ---- the chain ----

# A name: a key of kv, a lock, a queue.
MAX_NAME_BYTES: Final = 512
# A value given by a caller. Every replica keeps the state in memory and is sent all of it; larger things belong in a blob store, with their
# address here.
MAX_VALUE_BYTES: Final = 1 * MIB
# A command or query: a batch of 4 MiB with its names, or a transaction of several values. While it is being sent, nothing else uses that
# connection, not even heartbeats: at 100 Mbit/s that is 0.6 s, and an election time-out is 1 s.
MAX_COMMAND_BYTES: Final = 7 * MIB
# A log entry: a single command of any size with all that its session still wants, or many small ones (``BATCH_BYTES``).
MAX_ENTRY_BYTES: Final = MAX_COMMAND_BYTES + 9 * MAX_OUTSTANDING + WRAPPING_BYTES
# A table's key. Watches name ranges by keys.
MAX_KEY_BYTES: Final = 64 * KIB
# A table's row: it can hold a whole command, as a timer does.
MAX_ROW_BYTES: Final = MAX_COMMAND_BYTES + MAX_KEY_BYTES
# An answer to a command or query: any one row with its key, or seven values.
MAX_ANSWER_BYTES: Final = 8 * MIB
# An error, which is an answer as well: a failed comparison includes the value that was there.
MAX_ERROR_BYTES: Final = 2 * MAX_VALUE_BYTES
# Anything that the codec decodes: the largest of the above.
MAX_ENCODED_BYTES: Final = max(MAX_COMMAND_BYTES, MAX_ROW_BYTES, MAX_ANSWER_BYTES)
# The events in one message to a watcher: a row may have changed from the largest to the largest.
MAX_EVENTS_BYTES: Final = 2 * MAX_ROW_BYTES + MAX_KEY_BYTES + WRAPPING_BYTES
# A frame on any connection. It can hold each of the above; its length is written in three bytes, so it stays below 16 MiB.
MAX_FRAME_BYTES: Final = MAX_EVENTS_BYTES + WRAPPING_BYTES

# ---- what callers may put into one command or answer, so that it fits together with its names ----

# The keys and values of a batch of writes.
MAX_BATCH_BYTES: Final = 4 * MIB
# The rows of one page of a listing; one more, larger than the page, still fits the answer.
PAGE_BYTES: Final = 4 * MIB
# The rows of one result of SQL, which is an answer.
MAX_RESULT_BYTES: Final = 7 * MIB

# ---- what nodes send each other besides the log ----

# While a cluster forms: names and addresses of some hundred nodes.
MAX_FORMATION_BYTES: Final = 1 * MIB
# The addresses of one peer that a node repeats to others: ten or more.
MET_BYTES: Final = 1_000
# Peers that a node remembers while it looks for a cluster: half a message.
MAX_MET: Final = MAX_FORMATION_BYTES // 2 // MET_BYTES
# Peers whose addresses a node keeps, besides members: 30 MB at worst.
MAX_KNOWN_PEERS: Final = 5_000
# Addresses of one peer that others keep and try.
MAX_TOLD_ADDRESSES: Final = 16
# The list of a snapshot's files.
MAX_MANIFEST_BYTES: Final = 16 * MIB

# ---- batches: small things are sent together up to these sizes, a larger one alone ----

# Bytes of commands that become one log entry, or that a follower forwards in one frame: 5 ms for a disk, and for apply.
BATCH_BYTES: Final = 512 * KIB
# How long a batch may take to apply: a small part of an election time-out.
BATCH_NS: Final = 20_000_000
# The same while several sessions write. It is less than a single write takes, so that a write does not take several times as long beside
# others. (A third of this would halve what one session can write beside another.)
SHARED_NS: Final = 3_000_000
# What a byte of a command costs a disk, the way to two other replicas, and apply, in ns: 10 ms for 1 MiB.
BYTE_NS: Final = 10
# Bytes of rows that are encoded and written at once for a snapshot, or one row that is larger. That takes about three times as much memory,
# when writing and when reading.
SNAPSHOT_WRITE_BYTES: Final = 4 * MIB
# A piece of a snapshot, and its frame: one write, after which other frames can be sent.
SNAPSHOT_PIECE_BYTES: Final = 60 * KIB
# A piece of a backup, which a client asks for: an answer, and long enough that the way there and back does not matter.
BACKUP_PIECE_BYTES: Final = MIB
MAX_BULK_FRAME_BYTES: Final = 64 * KIB + 1024

# ---- what one command may run ----

# Commands and queries in a transaction, or in another command that runs others (docs/internals/commands.md): they take some tenths of a second on each
# replica, and little of its stack.
MAX_PARTS: Final = 10_000  # at all levels together
MAX_PART_DEPTH: Final = 8

# ---- durations ----

# The longest duration: times are counted in 64-bit nanoseconds, which reach 292 years. A longer wait is one for ever.
MAX_DURATION_S: Final = 1e9

# ---- what is kept for later ----

# After so many bytes of answers, a client tells the cluster which of them it still wants, if a wait keeps the cluster from dropping the
# others.
ACKNOWLEDGE_BYTES: Final = 16 * MIB

# How much of the log is kept for members that are receiving a snapshot; twice the snapshot's size, if that is more. Some minutes of a busy
# cluster.
KEPT_LOG_BYTES: Final = 256 * MIB

# History on disk, unless `history_bytes` says otherwise. Sealed files have about an eighth of the size of their lines.
HISTORY_BYTES: Final = 256 * MIB

# ---- what a client may ask for ----

# Values in one message of a client, at all depths together. Building 7 MiB of empty maps takes 500 MB and a second; this many take about 20
# ms.
MAX_ELEMENTS: Final = 65_536
# How deep values may be nested where a field takes any plain value. Python's own limit would depend on the reader.
MAX_DEPTH: Final = 32
# How long the cluster keeps a session after it last heard from its client.
MIN_SESSION_TTL_S: Final = 1.0
MAX_SESSION_TTL_S: Final = 3_600.0
# How far above the revisions of an old state, and so above its fencing tokens, those of the cluster go on that replaces it (SAFETY 1): no
# cluster executes so many commands between a backup and its end.
RAISED_BY: Final = 1 << 40
# Sessions of the whole cluster. Each takes 3 KB on every replica, and is renewed every third of its ttl: with a ttl of 10 s that is 3,300
# renewals a second.
MAX_SESSIONS: Final = 10_000
# Commands and queries of clients that one replica keeps until they are answered, for each of the two. One client may have as many as it
# leaves free: the first half of all, the next half of the rest.
MAX_PENDING: Final = 65_536
MAX_PENDING_BYTES: Final = 64 * MIB
# Unanswered commands of one client, including those that wait. The client refuses more and holds back more bytes, and a replica reads no further while
# there is more. Two commands of the largest size do not fit, but one with many small ones does; with 100 ms for a round trip, this still
# allows 80 MB a second.
MAX_UNANSWERED: Final = 10_000
MAX_UNANSWERED_BYTES: Final = 8 * MIB
# Queries of one client that wait until it has read earlier answers: 300,000 small ones.
MAX_HELD_BYTES: Final = 32 * MIB
MAX_BROWSED_ROWS: Final = 1_000  # in one answer of `cluster.browse`
# SQL queries that one replica runs at once. Each needs a thread and may take long; further ones wait.
MAX_SQL_QUERIES: Final = 8
# Of an SQL query that names no time-out: that of any other call.
SQL_TIMEOUT_S: Final = 10.0
# Watches of all clients of one replica: 1 KB each.
MAX_WATCHES: Final = 20_000
# The messages of one client's connection are handled in slices of this size, between which others and heartbeats get
# their turn: 3 ms.
MESSAGES_A_SLICE: Final = 64
BYTES_A_SLICE: Final = 256 * KIB

# ---- queues ----

# Bytes that wait to be sent to one peer, before a frame is refused: the window of a follower (16 MiB of entries) and one more entry of any
# size fit, or two frames of any size.
MAX_QUEUED_BYTES: Final = 32 * MIB
# The same of pieces of snapshots: all that a peer asks for at once.
MAX_QUEUED_BULK_BYTES: Final = 8 * MIB
# Bytes that wait to be sent to clients of other hosts, on all their streams together. One of them may have as many as it leaves free: the
# first one half of all, the next one half of the rest. It gets further answers as it reads.
MAX_UNSENT_BYTES: Final = 40 * MIB
# From all peers together: bytes that have arrived and were not read yet, and incomplete frames. Peers that keep to their credit come near this
# only if thirty of them send the largest command at once.
MAX_UNREAD_BYTES: Final = 256 * MIB
# The same from one connection. A node sends one frame of several parts at a time, and few streams have a reader that lets them wait.
MAX_UNREAD_OF_ONE_BYTES: Final = 64 * MIB
# Streams that one peer may have open to us: Raft, snapshots and a client, of two thousand namespaces.
MAX_PEER_STREAMS: Final = 8_192
# The same of all peers together that are no members: as many as connections, each with one client. An idle one takes 10 KB.
MAX_STREAMS: Final = 4_000
# Connections of one node; each takes some 50 KB. Where there are more, one of the peer that has most is evicted.
MAX_CONNECTIONS: Final = 4_000
# Commands that wait to become an entry, at the leader: four of the largest. Their number is bounded by ``MAX_PENDING``.
MAX_PROPOSED_BYTES: Final = 32 * MIB

# ---- memory ----

# The process that runs SQL: the state, recent history and all queries together. A million rows of 100 bytes take about a third of this.
SQL_MEMORY_BYTES: Final = 1024 * MIB
# With less, DuckDB does not start.
MIN_SQL_MEMORY_BYTES: Final = 256 * MIB

# ---- connections that have not proven a key yet (``transport/sockets.py``) ----

# Connections to one port. Enough for a few hundred clients that reconnect at once, since each needs about 10 ms to
# prove its key.
MAX_UNAUTHENTICATED: Final = 64
# Bytes on such a connection: as much as a node with two thousand namespaces sends on its streams before the first one
# has proven its key.
UNAUTHENTICATED_BYTES: Final = 256 * KIB
# Simultaneous streams on such a connection. One is enough to prove a key; the peer is told to try the others again.
UNAUTHENTICATED_STREAMS: Final = 16
# Handshakes that such peers may begin in a second. Each takes about 4 ms of processor time, so a twelfth of one core; after a pause, 25 at
# once, which take a tenth of a second.
HANDSHAKES_PER_S: Final = 20
HANDSHAKES_AT_ONCE: Final = 25
# File descriptors that connections may not use: they are for the log's next file, for snapshots, and for what the rest of the process opens
# meanwhile.
KEPT_DESCRIPTORS: Final = 64
