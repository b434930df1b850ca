"""Servers that need more than a command line. Run this file with a kind and a port; it serves the folder ``served``.

``sftp`` is asyncssh's server, which keeps modes and links, unlike rclone's. It has two host keys, whose public halves it
saves, and it records each login. ``webdav`` is WsgiDAV, which needs a login and is slow for some names.
"""

import asyncio
import io
import sys
import time
from pathlib import Path

PASSWORD = "correct-horse"
SLOW_ANSWER_S = 7
SLOW_BYTES_PER_S = 4 << 20


async def serve_sftp(port):
    import asyncssh

    class Server(asyncssh.SSHServer):
        def begin_auth(self, username):
            Path("login").touch()
            return True

        def password_auth_supported(self):
            return True

        def validate_password(self, username, password):
            return password == PASSWORD

    keys = {kind: asyncssh.generate_private_key(kind) for kind in ("ssh-ed25519", "ssh-rsa")}
    for kind, key in keys.items():
        key.write_public_key(f"{kind}.pub")
    await asyncssh.listen(
        "127.0.0.1",
        port,
        server_factory=Server,
        server_host_keys=list(keys.values()),
        sftp_factory=lambda channel: asyncssh.SFTPServer(channel, chroot=b"served"),
    )
    await asyncio.Event().wait()


def serve_webdav(port):
    from cheroot.wsgi import Server
    from wsgidav.wsgidav_app import WsgiDAVApp

    users = {"user_mapping": {"*": {"me": {"password": PASSWORD}}}}
    basic = {"accept_basic": True, "default_to_digest": False}
    dav = WsgiDAVApp({"provider_mapping": {"/": "served"}, "simple_dc": users, "http_authenticator": basic})

    def slowed(environ, start_response):
        path = environ["PATH_INFO"] if environ["REQUEST_METHOD"] == "PUT" else ""
        if "slow-link" in path:
            body = io.BytesIO()
            while piece := environ["wsgi.input"].read(1 << 16):
                time.sleep(body.write(piece) / SLOW_BYTES_PER_S)
            environ["wsgi.input"] = io.BytesIO(body.getvalue())
        if "slow-answer" in path:
            time.sleep(SLOW_ANSWER_S)
        return dav(environ, start_response)

    Server(("127.0.0.1", port), slowed).start()


if __name__ == "__main__":
    if sys.argv[1] == "sftp":
        asyncio.run(serve_sftp(int(sys.argv[2])))
    else:
        serve_webdav(int(sys.argv[2]))
