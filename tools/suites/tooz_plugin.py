"""A pytest plugin that shortens the time that tooz's tests spend on stopping their coordinators.

A coordinator waits for the idle threads of its executor, which by default check only once a second whether to exit.
"""

from futurist._thread import ThreadWorker

ThreadWorker.MAX_IDLE_FOR = 0.05
