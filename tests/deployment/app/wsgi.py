"""A Django application, whose WSGI module starts the cluster and with it the script's cron jobs."""

import atexit

from django.core.wsgi import get_wsgi_application
from records import database
from script import cluster

application = get_wsgi_application()
database.open()
atexit.register(database.close)
cluster.start()
atexit.register(cluster.close)
