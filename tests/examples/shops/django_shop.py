"""The shop application for Django's runserver, with its settings, views and app in one module."""

from __future__ import annotations

import os

import shop
from django.apps import AppConfig
from django.http import HttpRequest, HttpResponse
from django.urls import path

import tauraft

SECRET_KEY = "x"
DEBUG = True
ROOT_URLCONF = __name__
INSTALLED_APPS = [f"{__name__}.Shop"]


class Shop(AppConfig):
    name = __name__

    def ready(self) -> None:
        if "RUN_MAIN" in os.environ:  # not in the autoreloader's parent process
            shop.begin()


def order(request: HttpRequest) -> HttpResponse:
    try:
        return HttpResponse(shop.order(request.GET["number"]))
    except tauraft.TauraftError as error:
        return HttpResponse(repr(error), status=503)


urlpatterns = [path("", order)]
