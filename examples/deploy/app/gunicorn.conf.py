"""Starts and closes the cluster in each gunicorn worker. The workers share a data directory, so they are one member."""

import os
import signal
import threading

bind = "0.0.0.0:8000"
workers = 2
preload_app = True  # import the application once; each worker still starts the cluster itself
threads = 8  # requests that wait for the cluster must leave a thread for the probes
# After SIGTERM, a worker has this long to finish its requests and to close the cluster. A stop takes at most 69 s,
# most of it for leaving the cluster and for the final backup (docs/operations/deployment.md).
graceful_timeout = 80


def post_worker_init(worker):
    import app

    def join():
        try:
            app.join()
            app.cluster.wait_until_stopped()
        except Exception:
            if worker.alive:
                worker.log.exception("The cluster has failed, so gunicorn replaces this worker")
                os.kill(os.getpid(), signal.SIGTERM)

    # Join in the background, so that the worker answers the liveness probe while it waits for a quorum or a restore.
    threading.Thread(target=join, daemon=True).start()


def worker_exit(server, worker):
    if worker.pid == os.getpid():  # gunicorn's main process also calls this, for a worker that has vanished
        import app

        app.cluster.close()
