"""Maps current error messages to the wording that releases up to 0.3.0 use (``tauraft.fsm.wording``).

Error messages are part of the replicated state, and a replay of an old log must produce exactly these texts.
Never edit them.
"""

from __future__ import annotations

from typing import Final

EARLIER: Final = {
    "the other parties have not all arrived, and this call does not wait": (
        "not all are there; this one has not arrived"
    ),
    "the cyclic barrier {name!r} exists with {row_made_with} parties and on_loss={row_on_loss!r}, but this call "
    "passed {parties} and {on_loss!r}; all parties must pass the same values": (
        "the cyclic barrier {name!r} has {row_made_with} parties and on_loss={row_on_loss!r}, not {parties} and "
        "{on_loss!r}; this one has not arrived"
    ),
    "the double barrier {name!r} exists with {row_made_with} parties and on_loss={row_on_loss!r}, but this call "
    "passed {parties} and {on_loss!r}; all parties must pass the same values": (
        "the double barrier {name!r} has {row_made_with} parties and on_loss={row_on_loss!r}, not {parties} and "
        "{on_loss!r}; nobody entered"
    ),
    "the other parties have not all arrived, so this call did not enter the barrier": (
        "not all are there; nobody entered"
    ),
    "cannot leave the double barrier {name!r}: party {place} is not inside it, or is already leaving": (
        "place {place} is not in the double barrier {name!r} (any more); nothing changed"
    ),
    "this party has left the barrier without waiting for the others, which are still inside": (
        "others are still in; this one has left"
    ),
    "the gate is closed, and this call does not wait": ("the gate is closed; nobody waits"),
    "the latch needs {latch_left} more countdowns to open, and this call does not wait": (
        "{latch_left} are left to count; nobody waits"
    ),
    "the latch {name!r} exists with a count of {latch_count}, but this call passed {count}; pass the same count, "
    "or reset the latch": ("the latch {name!r} counts from {latch_count}, not {count}; nothing changed"),
    "adding {n} to the counter {counter!r} would overflow a signed 64-bit integer; the counter is unchanged": (
        "counter {counter!r} plus {n} does not fit 64 bits; nothing changed"
    ),
    "reserving {n} more ids of {name!r} would overflow a signed 64-bit integer; none was reserved": (
        "ids {name!r} has not {n} left in 64 bits; nothing changed"
    ),
    "this cron command needs a session, so a timer cannot send it": ("ticks are run by sessions; nothing changed"),
    "this session cannot wait for a cron tick, because it has not registered any job": (
        "this session has registered no jobs; nothing is held"
    ),
    "this session is already waiting for a cron tick": ("this session waits for a tick already; nothing is held"),
    "the cron run with token {token} has ended, or belongs to another process; nothing changed": (
        "the run {token} is over, or another process's; nothing changed"
    ),
    "there is no cron job named {job!r}; `tauraft cron list` shows the jobs": (
        "there is no job {job!r}; nothing changed"
    ),
    "the wait for a cron tick has ended, because this session no longer has a registered job": (
        "nothing is registered any more; nothing is held"
    ),
    "the TZif data is truncated": ("they end too early"),
    "expected TZif data of version 2 to 4": ("they are no TZif file of version 2 to 4"),
    "the TZif data has leap seconds, or its indicators do not match its time types": (
        "they have leap seconds, or marks for other types than there are"
    ),
    "the TZif data has an invalid number of time types, or more than {max_transitions} transitions": (
        "they have no types, or more than {max_transitions} transitions"
    ),
    "the TZif footer, which has the rule for times after the last transition, is missing or malformed": (
        "what holds after the last transition is missing or malformed"
    ),
    "the transitions in the TZif data are not in ascending order": ("the transitions are not in order"),
    "a transition in the TZif data refers to a time type that does not exist": (
        "a transition is to a type that is not there"
    ),
    "this candidate cannot be elected without waiting, because the election already has a leader or the last "
    "leader's min_tenure has not passed": ("somebody leads, or the last term was too short; nobody stands"),
    "expected a stored {name} to be an array with one item for each field": "expected the fields of {name}",
    "the encoded {name} has fields that the class in this process does not declare": "{name} has unknown fields",
    "the state machine {reader} may not read {fsm}; add {fsm} to reads= in the class definition of {reader}": (
        "{reader} reads {fsm} without naming it in reads="
    ),
    "token {token} does not belong to the current leader of the election {name!r}; nothing changed": (
        "token {token} does not lead {name!r} (any more); nothing changed"
    ),
    "the write was refused because fencing token {token} is no longer held; nothing changed": (
        "token {token} holds nothing any more; nothing changed"
    ),
    "token {token} does not belong to the current member {id_!r} of the group {group!r}; nothing changed": (
        "token {token} is no member {id_!r} of {group!r} (any more); nothing changed"
    ),
    "the key {key!r} already exists; nothing changed": ("{key!r} is there already; nothing changed"),
    "expected the key {key!r} to have revision {if_revision}, but it has revision {value}; nothing changed": (
        "{key!r} has revision {value}, not {if_revision}; nothing changed"
    ),
    "the range has more than {max_deleted} keys, so nothing was deleted; pass in_parts=True to delete it in batches": (
        "the range holds more than {max_deleted} keys, and nothing was deleted: delete it in parts"
    ),
    "the deleted values would total more than {most_bytes} bytes, so nothing was deleted; delete fewer keys at once": (
        "the values have more than {most_bytes} bytes, and nothing was deleted: delete fewer at once"
    ),
    "a lease needs a session, so a timer cannot acquire one": (
        "a lease belongs to a session, and a timer has none; nothing changed"
    ),
    "lease {id} has ended, or belongs to another session; nothing changed": (
        "lease {id} has ended, or is not this session's; nothing changed"
    ),
    "token {token} is not the current token of lease {lease_id}; nothing changed": (
        "token {token} does not hold lease {lease_id} (any more); nothing changed"
    ),
    "the lock {name!r} was broken (forcibly released), so token {token} no longer holds it": (
        "the lock {name!r} was broken: token {token} does not hold it any more"
    ),
    "the lock {name!r} was not broken, because it now has another holder, with token {hold_token}": (
        "the lock {name!r} has another holder by now, with token {hold_token}; nothing was broken"
    ),
    "the lock is not available, and this call does not wait": ("the lock is not free; nothing is held, nobody waits"),
    "deadlock: the holders of the locks {value} are waiting for each other. This was the most recent wait, so it "
    "was cancelled; release the locks that you hold, and try again": (
        "deadlock: the holders of {value} wait for each other, and this was the youngest wait; it holds nothing: "
        "release what you hold and begin again"
    ),
    "token {token} does not hold the lock {name!r}, which was released or lost; nothing changed": (
        "token {token} does not hold the lock {name!r} (any more); nothing changed"
    ),
    "another caller is running this work, and this call does not wait": ("somebody runs it; nobody waits"),
    "token {token} no longer gives the right to run the work {name!r}; nothing changed": (
        "token {token} does not run {name!r} (any more); nothing changed"
    ),
    "worker {worker} has left the partitioner {name!r} or lost its session, so it was not given a partition": (
        "worker {worker} is not one of {name!r} (any more); nothing was taken"
    ),
    "no further partition is available for this worker, and this call does not wait": (
        "nothing more is this worker's at the moment; nobody waits"
    ),
    "token {token} no longer holds partition {partition} of {name!r}": (
        "token {token} does not hold partition {partition} of {name!r} (any more)"
    ),
    "cannot wait for the partition with token {token} to be reassigned: it belongs to another session, or a call "
    "is already waiting": ("token {token} is not this session's, or waits already"),
    "the partitioner {name!r} exists with {count} partitions, but this worker passed {partitions}; all workers must "
    "pass the same number": ("{name!r} has {count} partitions, not {partitions}; nobody joined"),
    "the worker left {name!r} while it was waiting for a partition": (
        "the worker has left {name!r}; nothing was taken"
    ),
    "the claim with token {token} has ended or expired, so another worker may have the item; nothing changed": (
        "claim {token} is not in force any more: another may have its item; nothing changed"
    ),
    "the rate limit does not have enough tokens now, and this call does not wait": (
        "the tokens are not there; nothing was taken, nobody waits"
    ),
    "the rate limit {name!r} exists with rate={bucket_rate:g} and burst={bucket_burst}, but this call passed "
    "{rate:g} and {burst}; pass the same values, or change them with retune()": (
        "the rate limit {name!r} has rate={bucket_rate:g} and burst={bucket_burst}, not {rate:g} and {burst}; "
        "nothing was taken"
    ),
    "cannot acquire {n} tokens, because the rate limit {name!r} has a burst of only {bucket_burst}": (
        "the rate limit {name!r} holds {bucket_burst}: {n} can never be had"
    ),
    "cannot acquire {waiter_n} tokens, because the burst of the rate limit {name!r} was lowered to {burst} during "
    "the wait": ("the rate limit {name!r} was retuned to a burst of {burst}: {waiter_n} can never be had"),
    "this caller already holds {name!r} for writing, so this request would wait forever; call downgrade() to turn "
    "the write lock into a read lock": (
        "{name!r} is held for writing here, and this would wait for that to end, for ever: use downgrade() to read "
        "on; what is held stays held"
    ),
    "token {token} does not hold the read-write lock {name!r}, which was released or lost; nothing changed": (
        "token {token} does not hold {name!r} (any more); nothing changed"
    ),
    "the semaphore {name!r} exists with {pool_permits} permits, but this call passed {permits}; pass the same "
    "number, or change it with resize()": (
        "the semaphore {name!r} has {pool_permits} permits, not {permits}; nothing is held"
    ),
    "cannot acquire {count} permits, because the semaphore {name!r} has only {pool_permits}": (
        "the semaphore {name!r} has {pool_permits} permits, {count} can never be had; nothing is held"
    ),
    "token {token} holds no permit of the semaphore {name!r}; nothing changed": (
        "token {token} holds no permit of {name!r} (any more); nothing changed"
    ),
    "cannot acquire {asked_count} permits, because the semaphore {name!r} was resized to {permits} during the wait": (
        "the semaphore {name!r} was resized to {permits} permits, {asked_count} can never be had; nothing is held"
    ),
    "{not_free}, and this call does not wait": ("{not_free}; nothing is held, nobody waits"),
    "{option} has {size} bytes, but the limit is {most}; nothing was sent": (
        "{option} has {size} bytes, at most {most} are allowed; nothing was sent"
    ),
    "{option} must not be empty; nothing was sent": ("{option} is empty; nothing was sent"),
    "{option} must be a number of seconds, got {value}": ("{option} is seconds, not {value}"),
    "{option} must be between {least:g} and {max_duration_s:g} seconds, got {seconds}; nothing was sent": (
        "{option}={seconds}: at least {least:g} and at most {max_duration_s:g} seconds; nothing was sent"
    ),
    "{option} must be {value2} or {last}, got {value!r}; nothing was sent": (
        "{option} is {value!r}; it is {value2} or {last}; nothing was sent"
    ),
    "this session has already used the sequence number {sequence} for a different command": (
        "sequence {sequence} was used for another command"
    ),
    "{message_tag} is not a known system command": ("{message_tag} is not a command of the system"),
    "this process does not know the command or query {fsm}/{tag}; check that its plugin is installed here": (
        "{fsm}/{tag} is no command or query that this process knows; is its plugin installed there?"
    ),
    "cannot decode a command: {error}": ("a command that does not decode: {error}"),
    "cannot decode {fsm}/{tag}: {error}": ("{fsm}/{tag} does not decode: {error}"),
    "cannot decode {fsm}/{tag}: its constructor raised {value}": ("{fsm}/{tag} does not take its fields: {value}"),
    "a command may contain at most {max_parts} other commands, nested at most {max_part_depth} deep; nothing changed": (
        "a command runs at most {max_parts} parts, nested {max_part_depth} deep; nothing changed"
    ),
    "no active plugin on this cluster handles the query {query_fsm}/{query_tag}": (
        "nobody answers {query_fsm}/{query_tag} on this cluster"
    ),
    "the active version {active_version} of {fsm} has no command or query named {tag}; nothing changed": (
        "{fsm}/{tag}: version {active_version}, which is active, has none; nothing changed"
    ),
    "{message_tag} cannot be part of a transaction, because it may have to wait; nothing changed": (
        "{message_tag} may wait: that is not possible in a transaction; nothing changed"
    ),
    "the answers of this transaction together exceed {max_answer_bytes} bytes, so nothing changed; request less "
    "data at once": (
        "the parts of this command answer with more than {max_answer_bytes} bytes together; nothing changed: ask "
        "for less at once"
    ),
    "{message_tag} would have to wait, which is not possible in a transaction; nothing changed": (
        "{message_tag} would wait: that is not possible in a transaction; nothing changed"
    ),
    "no active plugin on this cluster handles the command {message_fsm}/{message_tag}": (
        "nobody runs {message_fsm}/{message_tag} on this cluster: is its plugin active?"
    ),
    "a query inside a transaction cannot read an earlier revision": (
        "a query inside a transaction cannot ask for the past"
    ),
    "it is unavailable during its lock_delay, because its last holder lost it": (
        "it cools down (lock_delay): its last hold was lost, not released"
    ),
    "it is reserved for the first waiter, who also needs locks that are not free": (
        "it is kept for the first who waits, who wants it together with locks that are not free"
    ),
    "it was broken, and the next waiter gets it when the holder releases it or its ttl or session ends": (
        "it was broken: the next has it when its holder, who is being told, gives it back, or its ttl or session ends"
    ),
    "session {to} is not a candidate in the election {name!r}; nothing changed": (
        "session {to} is no candidate of {name!r}; nothing changed"
    ),
    "cannot acquire the write lock {name!r}, because this caller holds its read lock (and still does); release the "
    "read lock first, or acquire the write lock from the start": (
        "{name!r} is held for reading here, and writing would wait for that to end: release it "
        "first, or take it for writing from the start; what is held stays held"
    ),
    "the command {tag} can only be sent by a timer, not by a client; nothing changed": (
        "{tag} is sent by timers alone; nothing changed"
    ),
    "the message {tag} has {size} bytes, but the limit is {limit}; nothing was sent": (
        "{tag} has {size} bytes, at most {limit} fit one command; nothing was sent"
    ),
    "the answer would have {size} bytes, but the limit is {limit}; nothing changed. Request less data at once": (
        "the answer would have {size} bytes: the limit is {limit}; nothing changed: ask for less at once"
    ),
    "expected a datetime in the years 1 to 9999": "a moment outside the calendar",
    "a value of type Any must not be nested more than {limit} levels deep": "a plain value has at most {limit} levels",
    "table {name} was changed during iteration; iterate over a copy made with list(...) instead": (
        "table {name} was changed while it was iterated: take list(...) of it first"
    ),
    "the state machine {writer} may read the tables of {owner}, but must not change them": (
        "{writer} may read {owner}, not change it"
    ),
    "the TZif data has a UTC offset of 24 hours or more": "an offset from UTC is a day or more",
    "the group {group!r} already has a member with the id {id_!r}, which belongs to session {session}": (
        "the group {group!r} has a member {id_!r} already, of session {session}"
    ),
    "the session has expired or was closed. The command may or may not have taken effect, so check the "
    "current state before you send it again": (
        "the session is not known to the cluster: it expired or was closed; whether the command took effect is "
        "unknown: look before doing it again"
    ),
    "the waiting command {name}/{tag} was cancelled, because {why}": "{name}/{tag}: {why}: this wait is over",
    "the plugin was upgraded to version {version}, which does not have this command": (
        "version {version} has none any more"
    ),
    "runs version {active} on this cluster, and {reader} reads version {wanted}; either make the class of version "
    "{active} a subclass of the class of version {wanted}, or upgrade {reader} to read version {active}": (
        "runs version {active} on this cluster, and {reader} reads version {wanted}, of which that is no subclass"
    ),
    "this session has reached its limit of {commands} unfinished commands or {mib} MiB of unacknowledged answers; "
    "nothing changed. Send fewer commands at a time, or request less data": (
        "this session's client has not acknowledged the answers of {commands} commands, or {mib} MiB of answers; "
        "nothing changed: ask for less at once"
    ),
}
