"""The size and count limits that several modules share, each with the reason for its value."""

from __future__ import annotations

from typing import Final

KIB: Final = 1 << 10
MIB: Final = 1 << 20
SECOND_NS: Final = 1_000_000_000

# An upper bound on the encoding overhead of one item: msgpack lengths and tags, stamps, and peer and cluster ids.
WRAPPING_BYTES: Final = 4 * KIB

# Commands of one session whose answers the client has not acknowledged. A client has at most 10,000 commands in flight
# and acknowledges after every 1,024. This is also the number of sequence numbers, at 9 bytes each, that one command can
# list as still needed (docs/internals/sessions.md).
MAX_OUTSTANDING: Final = 16_384

# Bytes of a session's unacknowledged answers and of the payloads of its waiting commands. Four of the largest answers
# fit. Beyond this limit the session's commands are rejected. The last accepted command may have the maximum size, so
# the session's row in a snapshot stays below 48 MiB.
MAX_SESSION_BYTES: Final = 32 * MIB

# Metric samples of one plugin, for example five per queue. Collecting this many blocks all other work for about 5 ms.
MAX_MEASUREMENTS: Final = 1_000

# ---- size limits that build on each other ----

# A name, such as a kv key, a lock name or a queue name.
MAX_NAME_BYTES: Final = 512
# A value passed by a caller. Every replica receives the whole state and keeps it in memory, so larger data belongs in a
# blob store, with only a reference stored here.
MAX_VALUE_BYTES: Final = 1 * MIB
# A command or query, such as a 4 MiB batch with its keys, or a transaction with several values. Sending one blocks the
# connection, even for heartbeats. At 100 Mbit/s that takes 0.6 s, and the shortest election timeout is 1 s.
MAX_COMMAND_BYTES: Final = 7 * MIB
# A log entry. It holds either one command of any size with its session's list of answers that are still needed, or many
# small commands (``BATCH_BYTES``).
MAX_ENTRY_BYTES: Final = MAX_COMMAND_BYTES + 9 * MAX_OUTSTANDING + WRAPPING_BYTES
# A key of a table. Watches also use keys to specify ranges.
MAX_KEY_BYTES: Final = 64 * KIB
# A row of a table. It must be able to hold a whole command, because a timer's row does.
MAX_ROW_BYTES: Final = MAX_COMMAND_BYTES + MAX_KEY_BYTES
# An answer to a command or query. Any single row with its key fits, and so do seven values.
MAX_ANSWER_BYTES: Final = 8 * MIB
# An error, which is also stored as an answer. The error of a failed comparison includes the current value.
MAX_ERROR_BYTES: Final = 2 * MAX_VALUE_BYTES
# Anything that the codec decodes, which is the largest of the limits above.
MAX_ENCODED_BYTES: Final = max(MAX_COMMAND_BYTES, MAX_ROW_BYTES, MAX_ANSWER_BYTES)
# The events in one message to a watcher. Both the old and the new version of a row may have the maximum size.
MAX_EVENTS_BYTES: Final = 2 * MAX_ROW_BYTES + MAX_KEY_BYTES + WRAPPING_BYTES
# A frame on any connection. It can hold each of the items above. Its length is encoded in three bytes, so it must stay
# below 16 MiB.
MAX_FRAME_BYTES: Final = MAX_EVENTS_BYTES + WRAPPING_BYTES

# ---- payload limits, chosen so that a command or answer fits together with its names ----

# The keys and values of a batch of writes.
MAX_BATCH_BYTES: Final = 4 * MIB
# The rows in one page of a listing. The answer still has space for one more row that overflows the page.
PAGE_BYTES: Final = 4 * MIB
# The rows of one SQL result, which must fit in an answer.
MAX_RESULT_BYTES: Final = 7 * MIB

# ---- what nodes send each other besides the log ----

# A message sent while a cluster forms. The ids and addresses of a few hundred nodes fit.
MAX_FORMATION_BYTES: Final = 1 * MIB
# The addresses of one peer that a node passes on to others. At least ten addresses fit.
MET_BYTES: Final = 1_000
# Peers that a node remembers while it searches for a cluster. Together they fill at most half of a message.
MAX_MET: Final = MAX_FORMATION_BYTES // 2 // MET_BYTES
# Non-member peers whose addresses a node stores. They take 30 MB in the worst case.
MAX_KNOWN_PEERS: Final = 5_000
# Addresses of one peer that other nodes store and try.
MAX_TOLD_ADDRESSES: Final = 16
# The list of a snapshot's files.
MAX_MANIFEST_BYTES: Final = 16 * MIB

# ---- batches: small items are sent together up to these sizes, and a larger item is sent alone ----

# Bytes of commands that become one log entry, or that a follower forwards in one frame. Writing and applying this much
# takes about 5 ms.
BATCH_BYTES: Final = 512 * KIB
# How long a batch may take to apply. This is a small fraction of an election timeout.
BATCH_NS: Final = 20_000_000
# How long a batch may take to apply while several sessions write. This is less than the latency of a single write, so
# that other writers do not multiply that latency. A third of this value would halve the throughput of a session that
# writes beside another one.
SHARED_NS: Final = 3_000_000
# The estimated cost in ns of one byte of a command: writing it, sending it to two other replicas, and applying it. That
# is 10 ms for 1 MiB.
BYTE_NS: Final = 10
# Bytes of rows that are encoded and written to a snapshot at once. A larger row is written alone. Writing or reading
# this much takes about three times as much memory.
SNAPSHOT_WRITE_BYTES: Final = 4 * MIB
# One chunk of a snapshot transfer, with its frame. It is sent in one write, after which other frames can be sent.
SNAPSHOT_PIECE_BYTES: Final = 60 * KIB
# One chunk of a backup that a client requests. It fits in an answer, and is large enough that the round trip time does
# not matter.
BACKUP_PIECE_BYTES: Final = MIB
MAX_BULK_FRAME_BYTES: Final = 64 * KIB + 1024

# ---- what one command may run ----

# Commands and queries in a transaction, or in any other command that runs commands (docs/internals/commands.md). This
# many take a few tenths of a second on each replica and use little stack space.
MAX_PARTS: Final = 10_000  # the total across all nesting levels
MAX_PART_DEPTH: Final = 8

# ---- durations ----

# The longest duration. Times are 64-bit counts of nanoseconds, which cover 292 years. A longer wait never times out.
MAX_DURATION_S: Final = 1e9

# ---- retention ----

# If a waiting command keeps the cluster from dropping later answers, the client reports which answers it still needs
# after receiving this many bytes of them.
ACKNOWLEDGE_BYTES: Final = 16 * MIB

# How much of the log is retained for members that are receiving a snapshot, or twice the snapshot's size if that is
# more. A busy cluster writes this much in a few minutes.
KEPT_LOG_BYTES: Final = 256 * MIB

# The default for `history_bytes`, the disk space of the history. Sealing a file compresses it to about an eighth.
HISTORY_BYTES: Final = 256 * MIB

# ---- what a client may ask for ----

# Values in one client message, counted across all nesting levels. Decoding 7 MiB of empty maps would take 500 MB and
# one second, whereas this many values take about 20 ms.
MAX_ELEMENTS: Final = 65_536
# How deeply values may be nested in a field that accepts any plain value. Python's recursion limit is no substitute,
# because it depends on the process that decodes.
MAX_DEPTH: Final = 32
# How long the cluster keeps a session after it last heard from its client.
MIN_SESSION_TTL_S: Final = 1.0
MAX_SESSION_TTL_S: Final = 3_600.0
# How much longer than its ttl the cluster keeps a resting session, which holds nothing. Its member renews it after half
# of this time, and ends the rest as soon as the client falls silent. Changing this needs a new cluster level.
REST_NS: Final = 600 * SECOND_NS
# When a cluster replaces an old state, its revisions, and therefore its fencing tokens, continue this far above the old
# ones (SAFETY 1). No cluster executes this many commands between a backup and its end.
RAISED_BY: Final = 1 << 40
# Sessions in the whole cluster. Each takes 3 KB on every replica and is renewed three times per TTL. With a TTL of 10
# s, that is 3,300 renewals a second.
MAX_SESSIONS: Final = 10_000
# How long the cluster stores the answer to a request with an id (docs/internals/detached-sessions.md). That covers a
# failover and several retries. Changing this or the next six limits needs a new cluster level.
REQUEST_ID_NS: Final = 120 * SECOND_NS
# Stored request ids. One session or rank can use half of them, which allows it 546 such requests a second.
MAX_REQUEST_IDS: Final = 131_072
# Answers up to this size, such as any lock's token, are always stored. Larger ones share ``MAX_KEPT_ANSWER_BYTES``.
SMALL_ANSWER_BYTES: Final = 256
MAX_KEPT_ANSWER_BYTES: Final = 32 * MIB
# With a smaller quota on the state, the limits on ids and kept answers shrink in proportion, down to an eighth.
FULL_LEDGER_QUOTA_BYTES: Final = 128 * MIB
# Waiting commands of one detached session, and the attempts that may wait for one of them at once.
MAX_DETACHED_WAITS: Final = 256
MAX_ATTEMPTS: Final = 8
MAX_REQUEST_ID_BYTES: Final = 128
# Client commands that one replica holds until they are answered. Queries have a separate quota of the same size. A
# client may use as much of the quota as it leaves free: the first client gets half, and the next half of the rest.
MAX_PENDING: Final = 65_536
MAX_PENDING_BYTES: Final = 64 * MIB
# Unanswered commands of one client, including waiting ones. The client rejects commands beyond the count and delays
# those beyond the byte limit, and a replica stops reading from a client that exceeds them. Two commands of the maximum
# size do not fit, but one fits together with many small ones. With a round trip of 100 ms, this still allows 80 MB a
# second.
MAX_UNANSWERED: Final = 10_000
MAX_UNANSWERED_BYTES: Final = 8 * MIB
# Queries of one client that are postponed until it has read earlier answers. About 300,000 small ones fit.
MAX_HELD_BYTES: Final = 32 * MIB
MAX_BROWSED_ROWS: Final = 1_000  # in one answer of `cluster.browse`
# SQL queries that one replica runs concurrently. Each needs a thread and may run for long. Further queries wait.
MAX_SQL_QUERIES: Final = 8
# The default timeout of an SQL query, which equals the default of every other call.
SQL_TIMEOUT_S: Final = 10.0
# Watches of all clients on one replica. Each takes 1 KB.
MAX_WATCHES: Final = 20_000
# Messages from one client connection are handled in slices of this size, which take about 3 ms. Other clients and
# heartbeats are served between slices.
MESSAGES_A_SLICE: Final = 64
BYTES_A_SLICE: Final = 256 * KIB

# ---- queues ----

# Bytes queued for one peer, beyond which a frame is rejected. A follower's window (16 MiB of entries) fits together
# with one more entry of any size, and so do two frames of any size.
MAX_QUEUED_BYTES: Final = 32 * MIB
# Bytes of snapshot chunks queued for one peer. Everything that a peer requests at once fits.
MAX_QUEUED_BULK_BYTES: Final = 8 * MIB
# Bytes queued for clients on other hosts, across all their streams. A client may use as much of the quota as it leaves
# free: the first client gets half, and the next half of the rest. It gets further answers as it reads.
MAX_UNSENT_BYTES: Final = 40 * MIB
# Bytes received from all peers but not read yet, including incomplete frames. Peers that respect flow control come near
# this limit only if thirty of them send a command of the maximum size at once.
MAX_UNREAD_BYTES: Final = 256 * MIB
# Unread bytes from one connection. A node sends only one fragmented frame at a time, and few streams have a slow
# reader.
MAX_UNREAD_OF_ONE_BYTES: Final = 64 * MIB
# Streams that one peer may have open to this node. That is enough for Raft, snapshots and a client in each of two
# thousand namespaces.
MAX_PEER_STREAMS: Final = 8_192
# Streams that all non-member peers together may have open. This allows one client on each of ``MAX_CONNECTIONS``
# connections. An idle stream takes 10 KB.
MAX_STREAMS: Final = 4_000
# Connections of one node, each of which takes about 50 KB. Beyond this limit, the node evicts a connection of the peer
# that has the most.
MAX_CONNECTIONS: Final = 4_000
# Bytes of commands queued at the leader to become log entries. Four of the largest commands fit. Their number is
# limited by ``MAX_PENDING``.
MAX_PROPOSED_BYTES: Final = 32 * MIB

# ---- memory ----

# The largest quota on the state that can be set. It only keeps the number within 64 bits.
MAX_QUOTA_BYTES: Final = 1 << 50
# How much of the quota the state uses when the status begins to warn, and when `tauraft doctor` calls it urgent.
QUOTA_WARN_PERCENT: Final = 80
QUOTA_URGENT_PERCENT: Final = 95
# Memory of the process that runs SQL, for the state, recent history and all queries together. A million rows of 100
# bytes take about a third of this.
SQL_MEMORY_BYTES: Final = 1024 * MIB
# DuckDB does not start with less memory than this.
MIN_SQL_MEMORY_BYTES: Final = 256 * MIB

# ---- unauthenticated connections, which have not proven a key yet (``transport/sockets.py``) ----

# Unauthenticated connections to one port. This is enough for a few hundred clients that reconnect at once, since each
# needs about 10 ms to authenticate.
MAX_UNAUTHENTICATED: Final = 64
# Bytes received on an unauthenticated connection. A node with two thousand namespaces sends this much on its streams
# before the first stream has authenticated.
UNAUTHENTICATED_BYTES: Final = 256 * KIB
# Concurrent streams on an unauthenticated connection. One is enough to authenticate, and the peer is told to retry the
# excess ones.
UNAUTHENTICATED_STREAMS: Final = 16
# Handshakes that unauthenticated peers may begin per second. Each takes about 4 ms of CPU time, so this rate uses a
# twelfth of one core. After an idle period a burst of 25 is allowed, which takes a tenth of a second.
HANDSHAKES_PER_S: Final = 20
HANDSHAKES_AT_ONCE: Final = 25
# File descriptors that connections may not use. They are reserved for the next log segment, for snapshots, and for
# whatever the rest of the process opens.
KEPT_DESCRIPTORS: Final = 64
