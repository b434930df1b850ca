"""Compares an embedded tauraft member with Redis, for one blocking caller, and prints the results as tables.

    uv pip install --group redis         # redis-py and dramatiq; `redis-server` itself must be on the PATH
    python -m benchmarks.versus_redis

The caller runs inside the only member, the leader of three, or a follower of three. It takes and releases a lock, or
it puts, claims and acknowledges a queue item. Another caller does the same with redis-py's lock and dramatiq's Redis
broker, against a Redis server that syncs each write and against one without persistence.

Each caller is measured alone, and beside an application thread that computes without a pause. Beside such a thread, the
result depends mostly on the GIL switch interval. tauraft lowers that interval and redis-py does not, but an application
can choose either value with either system. The benchmark therefore measures both systems with both values.

All traffic stays on the loopback interface. All data is in a temporary directory, so TMPDIR selects the disk.

``systems`` starts the processes, ``caller`` is the program that each of them runs, and ``of_redis`` and ``of_tauraft``
hold the workloads.
"""
