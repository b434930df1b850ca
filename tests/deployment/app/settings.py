import django

SECRET_KEY = "only for tests"
TAURAFT = "tauraft:///shop"
INSTALLED_APPS = ["tauraft_integrations.django", *(["django_tasks"] if django.VERSION < (6, 0) else [])]
TASKS = {"default": {"BACKEND": "tauraft_integrations.django.tasks.TauraftBackend"}}
