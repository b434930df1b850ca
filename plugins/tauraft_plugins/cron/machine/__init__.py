"""The parts of cron's state machine. Every replica runs this code, so it must be deterministic and do no I/O.

``fsm.Cron`` is assembled from these mixins. Each uses only those that are listed before it:

    tables       the tables
    crews        the registered processes
    notices      outcomes on their way to a callback
    outcomes     the history, each job's health, and the log
    graces       which ticks are too late to begin
    overlaps     what a due tick does about its job's unfinished ticks
    assignment   which process gets a pending tick
    endings      what follows the end of a run
    runs         the commands of a run, and cancelling
    firing       which ticks are due or skipped
    zone_updates the rules of time zones, and moving jobs to newer ones
    jobs         the commands that manage jobs
    retention    the handler of a job's timer, and the end of one-off schedules
    serving      the commands that register a process
    reports      queries and metrics

The other modules have pure functions. ``zones``, ``calendar`` and ``due`` compute when a job is due.
"""
