"""The shop application for Celery. Each process in the pool has its own cluster object."""

from __future__ import annotations

import os
import signal
from typing import Any

import shop
from celery import Celery
from celery.signals import worker_process_init

app = Celery("shop", broker="filesystem://", backend="file://results")
app.conf.broker_transport_options = {"data_folder_in": "tasks", "data_folder_out": "tasks", "control_folder": "control"}
app.conf.update(worker_prefetch_multiplier=1, broker_connection_retry_on_startup=True)


@worker_process_init.connect
def begin(**signal: Any) -> None:
    shop.begin()


@app.task
def crash() -> None:
    shop.note("crashes")
    os.kill(os.getpid(), signal.SIGKILL)


@app.task
def order(number: str) -> str:
    return shop.order(number)
