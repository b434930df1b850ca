"""Maps current error messages to the wording that releases up to 0.3.0 use (``tauraft.fsm.wording``).

A key has ``{}`` in place of each interpolation, and the old text refers to these by their position. A replay of an old
log must produce exactly the old texts, so never edit them.
"""

from __future__ import annotations

from typing import Final

EARLIER: Final = {
    "the other parties have not all arrived, and this call does not wait": (
        "not all are there; this one has not arrived"
    ),
    "the cyclic barrier {} exists with {} parties and on_loss={}, but this call passed {} and {}; all parties must "
    "pass the same values": (
        "the cyclic barrier {0!r} has {1} parties and on_loss={2!r}, not {3} and {4!r}; this one has not arrived"
    ),
    "the double barrier {} exists with {} parties and on_loss={}, but this call passed {} and {}; all parties must "
    "pass the same values": (
        "the double barrier {0!r} has {1} parties and on_loss={2!r}, not {3} and {4!r}; nobody entered"
    ),
    "the other parties have not all arrived, so this call did not enter the barrier": (
        "not all are there; nobody entered"
    ),
    "cannot leave the double barrier {}: party {} is not inside it, or is already leaving": (
        "place {1} is not in the double barrier {0!r} (any more); nothing changed"
    ),
    "this party has left the barrier without waiting for the others, which are still inside": (
        "others are still in; this one has left"
    ),
    "the gate is closed, and this call does not wait": "the gate is closed; nobody waits",
    "the latch needs {} more countdowns to open, and this call does not wait": "{0} are left to count; nobody waits",
    "the latch {} exists with a count of {}, but this call passed {}; pass the same count, or reset the latch": (
        "the latch {0!r} counts from {1}, not {2}; nothing changed"
    ),
    "adding {} to the counter {} would overflow a signed 64-bit integer; the counter is unchanged": (
        "counter {1!r} plus {0} does not fit 64 bits; nothing changed"
    ),
    "reserving {} more ids of {} would overflow a signed 64-bit integer; none was reserved": (
        "ids {1!r} has not {0} left in 64 bits; nothing changed"
    ),
    "this cron command needs a session, so a timer cannot send it": "ticks are run by sessions; nothing changed",
    "this session cannot wait for a cron tick, because it has not registered any job": (
        "this session has registered no jobs; nothing is held"
    ),
    "this session is already waiting for a cron tick": "this session waits for a tick already; nothing is held",
    "the cron run with token {} has ended, or belongs to another process; nothing changed": (
        "the run {0} is over, or another process's; nothing changed"
    ),
    "there is no cron job named {}; `tauraft cron list` shows the jobs": "there is no job {0!r}; nothing changed",
    "the wait for a cron tick has ended, because this session no longer has a registered job": (
        "nothing is registered any more; nothing is held"
    ),
    "the TZif data is truncated": "they end too early",
    "expected TZif data of version 2 to 4": "they are no TZif file of version 2 to 4",
    "the TZif data has leap seconds, or its indicators do not match its time types": (
        "they have leap seconds, or marks for other types than there are"
    ),
    "the TZif data has an invalid number of time types, or more than {} transitions": (
        "they have no types, or more than {0} transitions"
    ),
    "the TZif footer, which has the rule for times after the last transition, is missing or malformed": (
        "what holds after the last transition is missing or malformed"
    ),
    "the transitions in the TZif data are not in ascending order": "the transitions are not in order",
    "a transition in the TZif data refers to a time type that does not exist": (
        "a transition is to a type that is not there"
    ),
    "this candidate cannot be elected without waiting, because the election already has a leader or the last "
    "leader's min_tenure has not passed": "somebody leads, or the last term was too short; nobody stands",
    "expected a stored {} to be an array with one item for each field": "expected the fields of {0}",
    "the encoded {} has fields that the class in this process does not declare": "{0} has unknown fields",
    "the state machine {} may not read {}; add {} to reads= in the class definition of {}": (
        "{0} reads {1} without naming it in reads="
    ),
    "token {} does not belong to the current leader of the election {}; nothing changed": (
        "token {0} does not lead {1!r} (any more); nothing changed"
    ),
    "the write was refused because fencing token {} is no longer held; nothing changed": (
        "token {0} holds nothing any more; nothing changed"
    ),
    "token {} does not belong to the current member {} of the group {}; nothing changed": (
        "token {0} is no member {1!r} of {2!r} (any more); nothing changed"
    ),
    "the key {} already exists; nothing changed": "{0!r} is there already; nothing changed",
    "expected the key {} to have revision {}, but it has revision {}; nothing changed": (
        "{0!r} has revision {2}, not {1}; nothing changed"
    ),
    "the range has more than {} keys, so nothing was deleted; pass in_parts=True to delete it in batches": (
        "the range holds more than {0} keys, and nothing was deleted: delete it in parts"
    ),
    "the deleted values would total more than {} bytes, so nothing was deleted; delete fewer keys at once": (
        "the values have more than {0} bytes, and nothing was deleted: delete fewer at once"
    ),
    "a lease needs a session, so a timer cannot acquire one": (
        "a lease belongs to a session, and a timer has none; nothing changed"
    ),
    "lease {} has ended, or belongs to another session; nothing changed": (
        "lease {0} has ended, or is not this session's; nothing changed"
    ),
    "token {} is not the current token of lease {}; nothing changed": (
        "token {0} does not hold lease {1} (any more); nothing changed"
    ),
    "the lock {} was broken (forcibly released), so token {} no longer holds it": (
        "the lock {0!r} was broken: token {1} does not hold it any more"
    ),
    "the lock {} was not broken, because it now has another holder, with token {}": (
        "the lock {0!r} has another holder by now, with token {1}; nothing was broken"
    ),
    "the lock is not available, and this call does not wait": "the lock is not free; nothing is held, nobody waits",
    "deadlock: the holders of the locks {} are waiting for each other. This was the most recent wait, so it was "
    "cancelled; release the locks that you hold, and try again": (
        "deadlock: the holders of {0} wait for each other, and this was the youngest wait; it holds nothing: release "
        "what you hold and begin again"
    ),
    "token {} does not hold the lock {}, which was released or lost; nothing changed": (
        "token {0} does not hold the lock {1!r} (any more); nothing changed"
    ),
    "another caller is running this work, and this call does not wait": "somebody runs it; nobody waits",
    "token {} no longer gives the right to run the work {}; nothing changed": (
        "token {0} does not run {1!r} (any more); nothing changed"
    ),
    "worker {} has left the partitioner {} or lost its session, so it was not given a partition": (
        "worker {0} is not one of {1!r} (any more); nothing was taken"
    ),
    "no further partition is available for this worker, and this call does not wait": (
        "nothing more is this worker's at the moment; nobody waits"
    ),
    "token {} no longer holds partition {} of {}": "token {0} does not hold partition {1} of {2!r} (any more)",
    "cannot wait for the partition with token {} to be reassigned: it belongs to another session, or a call is "
    "already waiting": "token {0} is not this session's, or waits already",
    "the partitioner {} exists with {} partitions, but this worker passed {}; all workers must pass the same number": (
        "{0!r} has {1} partitions, not {2}; nobody joined"
    ),
    "the worker left {} while it was waiting for a partition": "the worker has left {0!r}; nothing was taken",
    "the claim with token {} has ended or expired, so another worker may have the item; nothing changed": (
        "claim {0} is not in force any more: another may have its item; nothing changed"
    ),
    "the rate limit does not have enough tokens now, and this call does not wait": (
        "the tokens are not there; nothing was taken, nobody waits"
    ),
    "the rate limit {} exists with rate={} and burst={}, but this call passed {} and {}; pass the same values, or "
    "change them with retune()": (
        "the rate limit {0!r} has rate={1:g} and burst={2}, not {3:g} and {4}; nothing was taken"
    ),
    "cannot acquire {} tokens, because the rate limit {} has a burst of only {}": (
        "the rate limit {1!r} holds {2}: {0} can never be had"
    ),
    "cannot acquire {} tokens, because the burst of the rate limit {} was lowered to {} during the wait": (
        "the rate limit {1!r} was retuned to a burst of {2}: {0} can never be had"
    ),
    "this caller already holds {} for writing, so this request would wait forever; call downgrade() to turn the "
    "write lock into a read lock": (
        "{0!r} is held for writing here, and this would wait for that to end, for ever: use downgrade() to read on; "
        "what is held stays held"
    ),
    "token {} does not hold the read-write lock {}, which was released or lost; nothing changed": (
        "token {0} does not hold {1!r} (any more); nothing changed"
    ),
    "the semaphore {} exists with {} permits, but this call passed {}; pass the same number, or change it with "
    "resize()": "the semaphore {0!r} has {1} permits, not {2}; nothing is held",
    "cannot acquire {} permits, because the semaphore {} has only {}": (
        "the semaphore {1!r} has {2} permits, {0} can never be had; nothing is held"
    ),
    "token {} holds no permit of the semaphore {}; nothing changed": (
        "token {0} holds no permit of {1!r} (any more); nothing changed"
    ),
    "cannot acquire {} permits, because the semaphore {} was resized to {} during the wait": (
        "the semaphore {1!r} was resized to {2} permits, {0} can never be had; nothing is held"
    ),
    "{}, and this call does not wait": "{0}; nothing is held, nobody waits",
    "{} has {} bytes, but the limit is {}; nothing was sent": (
        "{0} has {1} bytes, at most {2} are allowed; nothing was sent"
    ),
    "{} must not be empty; nothing was sent": "{0} is empty; nothing was sent",
    "{} must be a number of seconds, got {}": "{0} is seconds, not {1}",
    "{} must be between {} and {} seconds, got {}; nothing was sent": (
        "{0}={3}: at least {1:g} and at most {2:g} seconds; nothing was sent"
    ),
    "{} must be {} or {}, got {}; nothing was sent": "{0} is {3!r}; it is {1} or {2}; nothing was sent",
    "this session has already used the sequence number {} for a different command": (
        "sequence {0} was used for another command"
    ),
    "{} is not a known system command": "{0} is not a command of the system",
    "this process does not know the command or query {}/{}; check that its plugin is installed here": (
        "{0}/{1} is no command or query that this process knows; is its plugin installed there?"
    ),
    "cannot decode a command: {}": "a command that does not decode: {0}",
    "cannot decode {}/{}: {}": "{0}/{1} does not decode: {2}",
    "cannot decode {}/{}: its constructor raised {}": "{0}/{1} does not take its fields: {2}",
    "a command may contain at most {} other commands, nested at most {} deep; nothing changed": (
        "a command runs at most {0} parts, nested {1} deep; nothing changed"
    ),
    "no active plugin on this cluster handles the query {}/{}": "nobody answers {0}/{1} on this cluster",
    "the active version {} of {} has no command or query named {}; nothing changed": (
        "{1}/{2}: version {0}, which is active, has none; nothing changed"
    ),
    "{} cannot be part of a transaction, because it may have to wait; nothing changed": (
        "{0} may wait: that is not possible in a transaction; nothing changed"
    ),
    "the answers of this transaction together exceed {} bytes, so nothing changed; request less data at once": (
        "the parts of this command answer with more than {0} bytes together; nothing changed: ask for less at once"
    ),
    "{} would have to wait, which is not possible in a transaction; nothing changed": (
        "{0} would wait: that is not possible in a transaction; nothing changed"
    ),
    "no active plugin on this cluster handles the command {}/{}": (
        "nobody runs {0}/{1} on this cluster: is its plugin active?"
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
    "session {} is not a candidate in the election {}; nothing changed": (
        "session {0} is no candidate of {1!r}; nothing changed"
    ),
    "cannot acquire the write lock {}, because this caller holds its read lock (and still does); release the read "
    "lock first, or acquire the write lock from the start": (
        "{0!r} is held for reading here, and writing would wait for that to end: release it first, or take it for "
        "writing from the start; what is held stays held"
    ),
    "the command {} can only be sent by a timer, not by a client; nothing changed": (
        "{0} is sent by timers alone; nothing changed"
    ),
    "the message {} has {} bytes, but the limit is {}; nothing was sent": (
        "{0} has {1} bytes, at most {2} fit one command; nothing was sent"
    ),
    "the answer would have {} bytes, but the limit is {}; nothing changed. Request less data at once": (
        "the answer would have {0} bytes: the limit is {1}; nothing changed: ask for less at once"
    ),
    "expected a datetime in the years 1 to 9999": "a moment outside the calendar",
    "a value of type Any must not be nested more than {} levels deep": "a plain value has at most {0} levels",
    "table {} was changed during iteration; iterate over a copy made with list(...) instead": (
        "table {0} was changed while it was iterated: take list(...) of it first"
    ),
    "the state machine {} may read the tables of {}, but must not change them": "{0} may read {1}, not change it",
    "the TZif data has a UTC offset of 24 hours or more": "an offset from UTC is a day or more",
    "the group {} already has a member with the id {}, which belongs to session {}": (
        "the group {0!r} has a member {1!r} already, of session {2}"
    ),
    "the session has expired or was closed. The command may or may not have taken effect, so check the current "
    "state before you send it again": (
        "the session is not known to the cluster: it expired or was closed; whether the command took effect is "
        "unknown: look before doing it again"
    ),
    "the waiting command {}/{} was cancelled, because {}": "{0}/{1}: {2}: this wait is over",
    "the plugin was upgraded to version {}, which does not have this command": "version {0} has none any more",
    "runs version {} on this cluster, and {} reads version {}; either make the class of version {} a subclass of "
    "the class of version {}, or upgrade {} to read version {}": (
        "runs version {0} on this cluster, and {1} reads version {2}, of which that is no subclass"
    ),
    "this session has reached its limit of {} unfinished commands or {} MiB of unacknowledged answers; nothing "
    "changed. Send fewer commands at a time, or request less data": (
        "this session's client has not acknowledged the answers of {0} commands, or {1} MiB of answers; nothing "
        "changed: ask for less at once"
    ),
}
