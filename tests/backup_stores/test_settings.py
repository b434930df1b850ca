"""fsspec's settings reach a backend in a form that works, and no message repeats their secrets."""

import fsspec
import pytest

from tauraft.backup_stores import webdav
from tauraft.backup_stores.opening import described
from tauraft.util.backup_errors import StoreRefused

SERVER = "https://nas:8443/dav/ada@example.com"


@pytest.mark.parametrize(
    "settings",
    [
        {"base_url": SERVER.replace("//", "//me:hunter:@2@")},
        {"base_url": SERVER.replace("//", "//me:hunter%3A%402@")},
        {"base_url": SERVER.replace("//", "//old:outdated@"), "auth": ["me", "hunter:@2"]},
        {"base_url": SERVER, "auth": ["me", "hunter:@2"]},
        {"base_url": SERVER, "auth": '["me", "hunter:@2"]'},
        {"base_url": f"{SERVER}\n", "auth": "me:hunter:@2"},
    ],
)
def test_a_webdav_login_leaves_the_url_and_becomes_a_tuple(settings):
    options = webdav.options_for("webdav://files/ada@example.com", settings)
    assert options == {"base_url": SERVER, "auth": ("me", "hunter:@2"), "timeout": 60}


@pytest.mark.parametrize(
    ("url", "settings"),
    [
        ("webdav://me:hunter2@nas/app", {"base_url": SERVER}),
        ("webdav://ada@example.com:hunter2/x@nas/app", {"base_url": SERVER}),
        ("webdav://app", {"url": "https://me:hunter2@nas"}),
        ("webdav://app", {"base_url": "me:hunter2@nas/dav"}),
        ("webdav://app", {"base_url": "https://me:hunter2/x@nas/dav"}),
        ("webdav://app", {"base_url": "https://me:hunter2#x@nas/dav"}),
        ("webdav://app", {"base_url": SERVER, "auth": {"user": "me", "password": "hunter2"}}),
        ("webdav://app", {"base_url": SERVER, "auth": "hunter2"}),
        ("webdav://app", {"base_url": SERVER, "auth": "['me', 'hunter2:x']"}),
    ],
)
def test_a_misplaced_webdav_login_is_refused_without_being_repeated(url, settings):
    with pytest.raises(StoreRefused, match="FSSPEC_WEBDAV=") as refused:
        webdav.options_for(url, settings)
    assert "hunter2" not in str(refused.value)


@pytest.mark.parametrize(("chosen", "passed"), [(300, 300), ("300", 300), (None, None)])
def test_the_users_webdav_timeout_is_kept(chosen, passed):
    assert webdav.options_for("webdav://app", {"base_url": SERVER, "timeout": chosen})["timeout"] == passed


@pytest.mark.parametrize(
    "settings",
    [
        {"auth": ["me", "hunter2"]},
        {"password": "hunter2"},
        {"proxy": "http://me:hunter2@proxy:3128"},
        {"headers": {"X-Login": "Bearer hunter2\n"}},
        {"client_kwargs": {"aws_secret_access_key": "hunter2"}},
    ],
)
def test_an_error_does_not_repeat_a_secret_from_fsspecs_settings(settings, monkeypatch):
    monkeypatch.setitem(fsspec.config.conf, "dav", settings | {"key_filename": "/keys/id"})
    text = described(TypeError(f"cannot use {fsspec.config.conf['dav']}"), "webdav://app")
    assert "hunter2" not in text and "/keys/id" in text
