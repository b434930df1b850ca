"""`tauraft cron run` and `tauraft cron check`, which turn the lines of a crontab file into cron jobs.

This code runs on the host that has the file, and uses the cluster as any client does. Start reading at ``cli.py``.
"""
