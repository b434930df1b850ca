"""The places that backups go to: local files, and the URLs that fsspec supports.

``opening`` turns a URL into a file system, and an error into a message, for both manual and automatic backups. It
corrects the unsafe defaults of two backends with ``sftp``, ``known_hosts`` and ``webdav``. ``files`` writes and reads a
manual backup, with ``local_files`` or ``uploads``. Automatic backups make their requests in ``tauraft.node.backups``.
"""
