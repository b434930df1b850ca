"""An init container that uses the cluster on the pod's disk before the server does, as ``manage.py migrate`` would.

It writes a note under the application's lock, and appends both as a line of JSON to the file in its argument.
"""

from __future__ import annotations

import json
import logging
import socket
import sys
import time

import tauraft

if __name__ == "__main__":
    logging.basicConfig(level=logging.INFO, format="%(asctime)s [init] %(levelname)s %(message)s")
    with tauraft.Cluster("/raft/app") as cluster, cluster.lock("report") as hold:
        key, began = f"notes/init-{socket.gethostname()}", time.time()
        revision = cluster.kv.put(key, key)
        held = {"began": began, "ended": time.time(), "token": hold.token}
        hold.check()
        with open(sys.argv[1], "a") as results:
            results.write(json.dumps({"key": key, "revision": revision, "hold": held}) + "\n")
