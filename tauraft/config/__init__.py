"""Collects and validates the options of a cluster, node or client.

An option is taken from the first of these sources that sets it: the constructor's argument, the environment variable
``TAURAFT_<OPTION>``, ``tauraft.toml`` in the working directory, and the preset.

``cluster_options``, ``node_options`` and ``client_options`` validate every source before anything is started. An
invalid value raises ``InvalidOption`` (or ``InvalidNamespace``), which names the option and its source. These functions
do no I/O apart from reading the environment, a key file, and ``tauraft.toml`` here or in a parent directory.

``util.user_input`` converts strings from the environment and the file to the option's type. An empty variable counts
as unset, except for the few options that accept an empty value. Unknown ``TAURAFT_*`` variables and unknown entries in
the file are rejected, so that a mistyped option is not silently ignored. The variables that a platform injects are
skipped (``tauraft.util.user_input``).
"""

from __future__ import annotations

import os
import re
import sys
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import fields
from functools import cache, partial
from typing import Any, Final, Literal, TypeVar

from tauraft.config.backup_url import checked_url, shown_url
from tauraft.discovery.registry import check_way, leads_elsewhere, needs_key
from tauraft.errors import InvalidNamespace, InvalidOption
from tauraft.keys import Invitation, Key, Rank, hide_secrets, parse_keys, read_key_file, shown_key_path
from tauraft.limits import MAX_DURATION_S, MIN_SQL_MEMORY_BYTES, SQL_MEMORY_BYTES
from tauraft.records import dataclass
from tauraft.types import as_seconds
from tauraft.util.addresses import is_loopback, is_name, meant_address, meant_peer, meant_peer_id, plain
from tauraft.util.extras import how_to_install
from tauraft.util.logs import get_logger
from tauraft.util.names import is_bundled, is_plugin_name, meant_namespace
from tauraft.util.user_input import boolean, clean, decode, is_injected, listed, meant, number, seconds, whole

_T = TypeVar("_T")
_log = get_logger("tauraft.config")
_KEYS = frozenset({"encryption_key", "key_file"})
# These variables are not constructor options. The command line, the plugin loader and the default paths read them.
OTHER_VARIABLES = frozenset({"TAURAFT_STATE_DIR", "TAURAFT_NAMESPACE", "TAURAFT_PLUGIN_AUTOLOAD", "TAURAFT_TOKEN"})
# These options decide which node or cluster a process ends up in.
_LOCATING = _KEYS | {"data_dir", "addresses", "listen", "libp2p", "peers", "discovery", "expect", "join_token"}
_LOCATING |= {"backup_url"}


@dataclass(frozen=True, slots=True)
class Preset:
    """Raft's timing parameters, and how long a new node searches for other nodes.

    Each election timeout is drawn at random from the range [election_s, 2 * election_s).
    """

    heartbeat_s: float
    election_s: float
    bootstrap_timeout_s: float


SWITCH_INTERVAL_S: Final = 0.0005  # see ``engine.switch_interval``
SHUTDOWN_TIMEOUT_S: Final = 5.0
BACKUP_INTERVAL_S: Final = 60.0
BACKUP_KEEP: Final = 10
# The defaults that ``disposable=True`` changes. A dead replica never returns with its data, so it is soon forgotten.
DISPOSABLE_DEFAULTS: Final = {"on_close": "leave", "forget_after": 120.0}
PRESETS: Mapping[str, Preset] = {
    "local": Preset(0.15, 1.0, 2.0),
    "regional": Preset(0.15, 1.5, 10.0),
    "global": Preset(0.5, 5.0, 30.0),
}


@dataclass(frozen=True, slots=True)
class ClusterOptions:
    """The validated options of a ``Cluster``."""

    namespace: str
    data_dir: str | None = None
    preset: Literal["local", "regional", "global"] = "regional"
    storage: str = "segment"
    listen: tuple[str, ...] = ()
    peers: tuple[str, ...] = ()
    discovery: tuple[str, ...] = ("local",)
    expect: int | None = None
    max_voters: int = 5
    forget_after: float = 259_200.0
    max_level: int | None = None
    max_versions: tuple[tuple[str, int], ...] = ()
    bootstrap_timeout: float | None = None
    bootstrap_threshold: float = 0.8
    force_bootstrap: bool = False
    encryption_key: tuple[Key, ...] = ()
    key_file: str | None = None
    allow: tuple[str, ...] = ()
    join_token: Key | None = None
    insecure: bool = False
    plugins: tuple[object, ...] = ()
    session_ttl: float = 10.0
    timeout: float = 10.0
    lease_reads: bool = False
    snapshot_dir: str | None = None
    history_bytes: int = 256 << 20
    sql_memory_bytes: int = SQL_MEMORY_BYTES
    on_close: Literal["stay", "leave"] = "stay"
    label: str | None = None
    switch_interval: float | None = SWITCH_INTERVAL_S
    host: Any = None
    host_discovery: Any = None
    libp2p: tuple[str, ...] = ()
    backup_url: str | None = None
    backup_interval: float = BACKUP_INTERVAL_S
    backup_keep: int = BACKUP_KEEP
    disposable: bool = False
    shutdown_timeout: float = SHUTDOWN_TIMEOUT_S

    @property
    def timing(self) -> Preset:
        return PRESETS[self.preset]

    def node(self) -> NodeOptions:
        """Return the options for the ``Cluster``'s own node, which it creates when it was not given a ``Node``."""
        shared = {field.name: getattr(self, field.name) for field in fields(NodeOptions)}
        return NodeOptions(**{**shared, "data_dir": self.data_dir or ""})

    def __repr__(self) -> str:
        values = {field.name: getattr(self, field.name) for field in fields(self) if field.name != "encryption_key"}
        values["backup_url"] = self.backup_url and shown_url(self.backup_url)
        shown = [f"{name}={value!r}" for name, value in values.items()]
        return hide_secrets(
            f"ClusterOptions({', '.join(shown)}, encryption_key={'set' if self.encryption_key else 'none'})"
        )


@dataclass(frozen=True, slots=True)
class NodeOptions:
    """The validated options of a ``Node``, which all its namespaces share.

    An empty ``data_dir`` selects the namespace's default directory.
    """

    data_dir: str = ""
    preset: Literal["local", "regional", "global"] = "regional"
    storage: str = "segment"
    listen: tuple[str, ...] = ()
    peers: tuple[str, ...] = ()
    discovery: tuple[str, ...] = ("local",)
    encryption_key: tuple[Key, ...] = ()
    key_file: str | None = None
    allow: tuple[str, ...] = ()
    join_token: Key | None = None
    insecure: bool = False
    plugins: tuple[object, ...] = ()
    switch_interval: float | None = SWITCH_INTERVAL_S
    host: Any = None
    host_discovery: Any = None
    libp2p: tuple[str, ...] = ()
    backup_url: str | None = None
    backup_interval: float = BACKUP_INTERVAL_S
    backup_keep: int = BACKUP_KEEP

    @property
    def is_on_mesh(self) -> bool:
        """Whether the node runs on a py-libp2p host, either the application's or one that tauraft starts."""
        return self.host is not None or bool(self.libp2p)

    def __repr__(self) -> str:
        return f"NodeOptions(data_dir={self.data_dir!r}, listen={self.listen!r}, peers={self.peers!r})"


@dataclass(frozen=True, slots=True)
class ClientOptions:
    """The validated options of a ``Client``."""

    namespace: str
    addresses: tuple[str, ...] = ()
    data_dir: str | None = None
    encryption_key: tuple[Key, ...] = ()
    key_file: str | None = None
    insecure: bool = False
    session_ttl: float = 10.0
    stale: bool = False
    timeout: float = 10.0
    label: str | None = None
    switch_interval: float | None = SWITCH_INTERVAL_S
    host: Any = None
    host_discovery: Any = None
    shutdown_timeout: float = SHUTDOWN_TIMEOUT_S

    def __repr__(self) -> str:
        return f"ClientOptions(namespace={self.namespace!r}, addresses={self.addresses!r})"


def check_address(where: str, value: Any) -> str:
    """Validate an address that a user entered, and return it as a multiaddr.

    Raises ``TypeError`` or ``InvalidOption``. ``where`` names the option in the error message.
    """
    return _converted(where, _text(where, _from_multiaddr(value)), meant_address)


def check_token(where: str, value: Any) -> Invitation:
    """Validate a join token, and return the ``Invitation`` that it contains.

    Raises ``TypeError`` or ``InvalidOption``. ``where`` names the option in the error message.
    """
    return Invitation.decode(_join_token(where, value).invitation)


def cluster_options(namespace: object, given: Mapping[str, Any]) -> ClusterOptions:
    """Combine the arguments of a ``Cluster`` with the environment and ``tauraft.toml``, and validate the result.

    Raises ``TypeError``, ``InvalidNamespace`` or ``InvalidOption``.
    """
    checked = _gather(ClusterOptions, given)
    if checked.get("disposable"):
        checked = DISPOSABLE_DEFAULTS | checked
    options = ClusterOptions(_namespace(namespace), **checked)
    if options.disposable:
        _check_disposable(options)
    if options.expect is not None and options.force_bootstrap:
        raise InvalidOption(
            "expect= and force_bootstrap= cannot be used together; set only one of them", option="force_bootstrap"
        )
    _check_keys(options.encryption_key)
    _check_mesh(options)
    _check_network(options)
    _check_backups(options)
    return options


def node_options(given: Mapping[str, Any]) -> NodeOptions:
    """Combine the arguments of a ``Node`` with the environment and ``tauraft.toml``, and validate the result.

    Raises ``TypeError`` or ``InvalidOption``.
    """
    options = NodeOptions(**_gather(NodeOptions, given))
    if not options.data_dir:
        raise InvalidOption("a node needs a data_dir; pass data_dir= or set TAURAFT_DATA_DIR", option="data_dir")
    _check_keys(options.encryption_key)
    _check_mesh(options)
    _check_network(options)
    _check_backups(options)
    return options


def shared_options(node: NodeOptions) -> dict[str, Any]:
    """Return the options that a cluster inherits from ``node`` when it runs on that node."""
    shared = {field.name: getattr(node, field.name) for field in fields(NodeOptions) if field.name != "key_file"}
    token = None if node.join_token is None else node.join_token.encode().decode()
    return shared | {"encryption_key": [key.encode() for key in node.encryption_key] or None, "join_token": token}


def _check_keys(keys: Sequence[Key]) -> None:
    """Reject operator and client keys, because only a member key lets a node become a member (SAFETY 43)."""
    for key in keys:
        if key.rank is not Rank.MEMBER:
            raise InvalidOption(
                f"a cluster member needs a member key, but this encryption key is of rank {key.rank.word}; pass the "
                "member key instead, or connect as a client with "
                "tauraft.Client(namespace, addresses, key_file=...)",
                option="encryption_key",
            )


def _check_disposable(options: ClusterOptions) -> None:
    """Reject the settings with which replicas that start with empty disks would lose data or form several clusters."""

    def refuse(option: str, problem: str) -> InvalidOption:
        return InvalidOption(f"disposable=True {problem}", option=option)

    if options.storage == "memory":
        raise refuse("storage", 'cannot be used with storage="memory"; in tests, pass disposable=False')
    if options.backup_url is None:
        raise refuse(
            "backup_url",
            "needs backup_url=, because all data would be lost when all replicas stop; name a bucket or a directory "
            "that outlives them",
        )
    if options.data_dir and f"{options.backup_url}/".startswith(f"file://{os.path.abspath(options.data_dir)}/"):
        raise refuse(
            "backup_url",
            "cannot be used with a backup_url inside data_dir, because the backups would be lost with the replica; name "
            "a bucket or a directory that outlives all replicas",
        )
    if options.expect is None:
        raise refuse(
            "expect",
            "needs expect=, because replicas that start together could otherwise form separate clusters; pass the "
            "smallest number of replicas that you run",
        )
    if options.on_close != "leave":
        raise refuse(
            "on_close",
            'cannot be used with on_close="stay", because stopped replicas would keep their votes, and one deployment '
            "would leave no majority; remove on_close=",
        )
    is_local = all(map(is_loopback, options.listen or options.libp2p))
    if not is_local and not options.peers and set(options.discovery) <= {"local"}:
        raise refuse(
            "discovery",
            'needs a way to find the replicas on other hosts; pass discovery=["dns:NAME:PORT"] with a name that lists '
            "all replicas",
        )


def _check_backups(options: ClusterOptions | NodeOptions) -> None:
    if options.backup_url is not None and options.storage == "memory":
        raise InvalidOption(
            'backup_url= cannot be used with storage="memory", because a restore needs a data directory; remove '
            "storage=, or pass backup_url=None",
            option="backup_url",
        )


def _check_mesh(options: ClusterOptions | NodeOptions) -> None:
    """Reject options that cannot be combined with ``host=`` or ``libp2p=``, which run the node on py-libp2p."""
    chosen = [name for name in ("listen", "libp2p", "host") if getattr(options, name) not in (None, ())]
    if len(chosen) > 1:
        raise InvalidOption(
            f"{chosen[0]}= and {chosen[1]}= cannot be used together, because both set the node's network address; set "
            "only one of them",
            option=chosen[0],
        )
    if chosen in ([], ["listen"]):
        return
    if options.join_token is not None and options.storage == "memory":
        raise InvalidOption(
            'join_token= cannot be used with storage="memory", because a node that joins with a token must save the '
            "cluster's key on disk; remove storage=, or pass key_file= or encryption_key= instead of the token",
            option="join_token",
        )
    if any(way.startswith("rendezvous:") for way in options.discovery):
        raise InvalidOption(
            f"a 'rendezvous:' entry in discovery= cannot be used with {chosen[0]}=; use peers= or another discovery "
            "method. With host=, you can also pass a py-libp2p discovery service as host_discovery=",
            option="discovery",
        )


def check_credentials(options: ClusterOptions | NodeOptions, option: str, addresses: Sequence[str]) -> None:
    """Raise ``InvalidOption`` if a node without credentials would listen beyond loopback (SAFETY 33)."""
    if not options.insecure and not options.encryption_key and not options.allow and not options.join_token:
        for address in addresses:
            if not is_loopback(address):
                where = f"the host's address {address}" if option == "host" else f"{option}={address!r}"
                raise InvalidOption(
                    f"{where} can be reached from other machines, so anyone there could join the cluster; "
                    "set key_file=, encryption_key= or allow=, or set insecure=True to accept that risk",
                    option=option,
                )


def _check_network(options: ClusterOptions | NodeOptions) -> None:
    """Check that the network options are consistent with each other.

    A node without credentials may listen only on loopback (SAFETY 33). A node that searches for peers on other hosts
    should listen on an address that those hosts can reach.
    """
    option, listen = ("libp2p", options.libp2p) if options.libp2p else ("listen", options.listen)
    check_credentials(options, option, listen)
    # If the application passes its own libp2p host, the addresses are only known, and checked, when the node starts.
    if options.host is None and all(map(is_loopback, listen)):
        remedy = f'set {option}=["0.0.0.0:4001"], or another address and port of this machine'
        for way in filter(leads_elsewhere, options.discovery):
            raise InvalidOption(
                f"discovery={way!r} finds nodes on other hosts, but they cannot reach this node because it listens "
                f"only on loopback; {remedy}",
                option=option,
            )
        elsewhere = [plain(address) for address in options.peers if not is_loopback(address)]
        # This is only a warning, because those peers may be gone permanently, or may be this machine's own addresses.
        if elsewhere:
            _log.warning(
                "peers= includes %s, but this node listens only on loopback, so other hosts cannot reach it; %s",
                elsewhere[0],
                remedy,
            )
    if not options.encryption_key:
        for way in filter(needs_key, options.discovery):
            raise InvalidOption(
                f"discovery={way!r} needs the same key_file= or encryption_key= on all hosts, because nodes use the "
                "key to recognize each other on the network; create one with `tauraft key new tauraft.key`",
                option="discovery",
            )


def client_options(namespace: object, given: Mapping[str, Any]) -> ClientOptions:
    """Combine the arguments of a ``Client`` with the environment and ``tauraft.toml``, and validate the result.

    Raises ``TypeError``, ``InvalidNamespace`` or ``InvalidOption``.
    """
    checked = _gather(ClientOptions, given)
    if given.get("data_dir") is not None and given.get("host") is not None:
        raise InvalidOption(
            "data_dir= and host= cannot be used together for a client, because data_dir= connects to a local node and "
            "host= connects through libp2p; set only one of them",
            option="data_dir",
        )
    if given.get("data_dir") is not None and "addresses" not in given:
        checked.pop("addresses", None)  # the data_dir argument has already selected the node
    return ClientOptions(_namespace(namespace), **checked)


def _gather(kind: type, given: Mapping[str, Any]) -> dict[str, Any]:
    names = {field.name for field in fields(kind)} - {"namespace"}
    every = {field.name for field in fields(ClusterOptions)} | {field.name for field in fields(ClientOptions)}
    every -= {"host", "host_discovery"}  # these options are objects, so they can only be passed as arguments
    of_file: dict[str, tuple[str, Any]] = {}
    for name, value in _of_file().items():
        if name not in every:
            shown = hide_secrets(name)
            raise InvalidOption(f"tauraft.toml: there is no option {shown!r}{meant(name, every)}", option=shown)
        if name == "encryption_key":
            raise InvalidOption(
                "tauraft.toml: encryption_key is a secret and must not be stored in this file; save it in a file "
                "that only its owner can read, and set key_file to that path",
                option=name,
            )
        if name == "plugins" and name in names and value:
            raise InvalidOption(
                "tauraft.toml: plugins cannot be listed in this file; install the plugin's package, or pass the plugin "
                "with plugins= or `--plugin`",
                option=name,
            )
        if name in names:
            of_file[name] = (f"tauraft.toml: {name}", _Text(value) if isinstance(value, str) else value)
    of_environment: dict[str, tuple[str, Any]] = {}
    for variable, text in sorted(os.environ.items()):
        if not variable.startswith("TAURAFT_") or variable in OTHER_VARIABLES or is_injected(variable, os.environ):
            continue
        name = variable.removeprefix("TAURAFT_").lower()
        if name not in every or name == "plugins":
            near = meant(variable, [f"TAURAFT_{option.upper()}" for option in every - {"plugins"}] + [*OTHER_VARIABLES])
            raise InvalidOption(
                f"the environment variable {variable} is set, but tauraft has no such option{near}", option=name
            )
        if name in names and (clean(text) or name in _MAY_BE_EMPTY):
            of_environment[name] = (variable, _Text(text))
    found: dict[str, tuple[str, Any]] = {}
    for source in (of_file, of_environment, {name: (name, value) for name, value in given.items()}):
        # If this source sets encryption_key or key_file, ignore both options in all sources of lower priority.
        if _KEYS & source.keys():
            found = {name: said for name, said in found.items() if name not in _KEYS}
        found |= source
    checks = _CHECKS if given.get("host") is None else {**_CHECKS, "peers": _host_peers, "addresses": _host_peers}
    checked = {name: checks[name](where, value) for name, (where, value) in found.items()}
    if checked.get("key_file") is not None:
        if checked.get("encryption_key") is not None:
            raise InvalidOption(
                "encryption_key= and key_file= cannot be used together; set only one of them", option="key_file"
            )
        checked["encryption_key"] = _keys_in(found["key_file"][0], checked["key_file"])
    if checked.get("encryption_key", ()) is None:
        checked["encryption_key"] = ()
    if checked.get("host") is not None and "discovery" in names:
        checked.setdefault("discovery", ())  # search among the libp2p host's peers instead of this machine's nodes
    if checked.get("host_discovery") is not None and checked.get("host") is None:
        raise InvalidOption("host_discovery= needs host=; pass your libp2p host as host=", option="host_discovery")
    if "backup_url" not in found:
        for name in sorted(found.keys() & {"backup_interval", "backup_keep"}):
            _warn_of_ignored(found[name][0], "no backups are made without backup_url; set that option too")
    if not (checked.get("data_dir") or checked.get("addresses") or checked.get("storage") == "memory"):
        _check_unread_file(names & _LOCATING - checked.keys())
    return checked


def _check_unread_file(unset: set[str]) -> None:
    """Warn if the program was probably meant to read a ``tauraft.toml`` that sets one of the options ``unset``.

    That file is not used, because a program that has been running without it would then lose sight of its data.
    """
    with suppress(OSError, InvalidOption):  # a file that is not used must never prevent a start
        path = _nearest_file()
        if path is not None and path != os.path.abspath("tauraft.toml") and (missed := unset & _of_file(path).keys()):
            _warn_of_unread_file(path, ", ".join(sorted(missed)))


def _nearest_file() -> str | None:
    """Return the first ``tauraft.toml`` in or above the working directory, or else in or above the script's."""
    script = getattr(sys.modules.get("__main__"), "__file__", None)
    for start in [os.getcwd()] + ([os.path.dirname(os.path.abspath(script))] if script else []):
        directory, below = start, None
        while directory != below:
            if os.path.isfile(path := os.path.join(directory, "tauraft.toml")):
                return path
            directory, below = os.path.dirname(directory), directory
    return None


@cache  # options are gathered several times in one process
def _warn_of_unread_file(path: str, missed: str) -> None:
    _log.warning(
        "%s is not read, because only the working directory is searched for it. This process therefore runs without "
        "its settings (%s) and uses the default data directory, so it may become a separate member or cluster. Start "
        "the program in %s, or set data_dir= or TAURAFT_DATA_DIR",
        path,
        missed,
        os.path.dirname(path),
    )


@cache
def _warn_of_ignored(where: str, why: str) -> None:
    _log.warning("%s is ignored, because %s", where, why)


def _keys_in(where: str, file: str) -> tuple[Key, ...]:
    try:
        return read_key_file(file)
    except (OSError, ValueError) as error:
        why = error.strerror if isinstance(error, OSError) else error
        raise _refuse(where, f"cannot read keys from {shown_key_path(file)}: {why}") from None


class _Text(str):
    """A string from the environment or ``tauraft.toml`` that has not been converted to the option's type yet."""


def _converted(where: str, value: str, convert: Callable[[str], _T]) -> _T:
    try:
        return convert(value)
    except ValueError as error:
        raise _refuse(where, str(error)) from None


def is_set_outside(option: str) -> bool:
    """Return whether the environment or ``tauraft.toml`` sets ``option``.

    Programs that have their own default for an option use this to avoid overriding the user's setting.
    """
    return bool(clean(os.environ.get(f"TAURAFT_{option.upper()}", ""))) or option in _of_file()


def value_set_outside(option: str) -> Any:
    """Return the validated value that the environment or ``tauraft.toml`` gives ``option``, or None if neither does."""
    variable = f"TAURAFT_{option.upper()}"
    if clean(text := os.environ.get(variable, "")) and not is_injected(variable, os.environ):
        return _CHECKS[option](variable, _Text(text))
    if (value := _of_file().get(option)) is None:
        return None
    return _CHECKS[option](f"tauraft.toml: {option}", _Text(value) if isinstance(value, str) else value)


def _as_toml(text: str) -> str:
    """Remove artifacts of editors and web pages that would make ``text`` invalid TOML.

    These are carriage returns used as line endings, non-breaking spaces around ``=``, and Markdown code fences.
    """
    text = re.sub(r"\r\n?", "\n", text)
    text = re.sub(r"(?m)^ *```.*$", "", text)
    return re.sub(r"(?m)^(\s*[\w.-]+)[ \t\u00a0]*=[ \t\u00a0]*", r"\1 = ", text)


def _of_file(path: str = "tauraft.toml") -> dict[str, Any]:
    try:
        with open(path, "rb") as file:
            text = decode(file.read())
    except FileNotFoundError:
        return {}
    except OSError as error:
        raise InvalidOption(f"tauraft.toml cannot be read: {error.strerror}", option="tauraft.toml") from error
    except ValueError as error:
        raise InvalidOption(
            f"tauraft.toml is not a text file: {error}; save it as UTF-8", option="tauraft.toml"
        ) from error
    import tomllib  # imported lazily, because few users have a tauraft.toml

    try:
        found = tomllib.loads(_as_toml(text))
    except tomllib.TOMLDecodeError as error:
        hint = '; use straight quotes, as in "local"' if set(text) & set("“”„‘’") else ""
        hint = hint or "; strings must be quoted, and booleans are written true or false"
        raise InvalidOption(f"tauraft.toml is not valid TOML: {error}{hint}", option="tauraft.toml") from error
    table = found.pop("tauraft", {})  # the [tauraft] header is optional, but many users write one
    if not isinstance(table, dict):
        return found | {"tauraft": table}
    for name in sorted(found.keys() & table.keys()):
        if found[name] != table[name]:
            _warn_of_ignored(f"{path}: {name} at the top level", "[tauraft] sets it too; remove one of the two")
    return found | table


def _refuse(where: str, what: str) -> InvalidOption:
    return InvalidOption(
        hide_secrets(f"{where}: {what}"), option=where.rpartition(" ")[2].removeprefix("TAURAFT_").lower()
    )


def _namespace(value: object) -> str:
    try:
        return meant_namespace(value)
    except InvalidNamespace:
        if hide_secrets(str(value)) == str(value):
            raise
    raise InvalidNamespace("expected a namespace such as /raft/app, got what looks like a secret", option="namespace")


def _text(where: str, value: Any) -> str:
    if not isinstance(value, str):
        raise TypeError(f"{where} must be a str, got {type(value).__name__}")
    return str.__str__(value)  # for a member of ``class Place(str, Enum)``, str() would return its name


def _optional(check: Callable[[str, Any], Any]) -> Callable[[str, Any], Any]:
    return lambda where, value: (
        None if value is None or value == "" or (isinstance(value, _Text) and not clean(value)) else check(where, value)
    )


def _label(where: str, value: Any) -> str:
    text = clean(value) if isinstance(value, _Text) else _text(where, value)
    try:
        size = len(text.encode())
    except UnicodeEncodeError:
        raise _refuse(where, "the value cannot be encoded as UTF-8") from None
    if size > 256:
        raise _refuse(where, f"the value must be at most 256 bytes, got {size}")
    return text


def _path(where: str, value: Any) -> str:
    if not isinstance(value, (str, os.PathLike)):
        raise TypeError(f"{where} must be a path, got {type(value).__name__}")
    text = os.fspath(value)
    if not isinstance(text, str) or not text or "\0" in text:
        raise _refuse(where, "expected a non-empty path of type str without NUL characters")
    meant_path = clean(text)
    if isinstance(value, _Text) and meant_path.startswith("~"):  # no shell has expanded it
        meant_path = os.path.expanduser(meant_path)
        if meant_path.startswith("~"):
            raise _refuse(
                where, f"cannot expand {meant_path!r} because the home directory is unknown; use an absolute path"
            )
    # An earlier tauraft version used the path exactly as it was typed. If that path exists and the cleaned-up path does
    # not, keep using it.
    return text if meant_path != text and os.path.exists(text) and not os.path.exists(meant_path) else meant_path


def _backup_url(where: str, value: Any) -> str:
    text = _text(where, os.fspath(value) if isinstance(value, os.PathLike) else value)
    return _converted(where, clean(text), checked_url)


def _boolean(where: str, value: Any) -> bool:
    if isinstance(value, _Text):
        return _converted(where, value, boolean)
    if type(value) is not bool:
        raise TypeError(f"{where} must be a bool, got {type(value).__name__}")
    return value


def _join_token(where: str, value: Any) -> Key:
    try:
        # Tokens are long, so email programs and terminals break them over several lines.
        (token,) = parse_keys("".join(clean(_text(where, value)).split()).encode())
    except ValueError:
        token = None
    if token is None or token.rank is not Rank.GUEST:
        raise _refuse(where, "this is not a valid join token; create one with `tauraft key invite`")
    return token


def _lease_reads(where: str, value: Any) -> bool:
    if _boolean(where, value):
        raise _refuse(
            where,
            "lease reads are not implemented; remove this option (reads are linearizable without it)",
        )
    return False


def _whole(least: int, most: int) -> Callable[[str, Any], int]:
    def check(where: str, value: Any) -> int:
        if isinstance(value, _Text):
            value = _converted(where, value, whole)
        if type(value) is not int:
            raise TypeError(f"{where} must be an int, got {type(value).__name__}")
        if not least <= value <= most:
            raise _refuse(where, f"expected a value between {least} and {most}, got {value}")
        return value

    return check


def _number(least: float, most: float, unit: str = "seconds") -> Callable[[str, Any], float]:
    def check(where: str, value: Any) -> float:
        if isinstance(value, _Text):
            value = _converted(where, value, seconds if unit == "seconds" else number)
        elif unit == "seconds":
            value = as_seconds(value)
        if isinstance(value, bool) or not isinstance(value, (int, float)):
            raise TypeError(f"{where} must be a number of {unit}, got {type(value).__name__}")
        if not least <= value <= most:
            raise _refuse(where, f"expected a value between {least:g} and {most:g} {unit}, got {value}")
        return float(value)

    return check


def _choice(*allowed: str) -> Callable[[str, Any], str]:
    def check(where: str, value: Any) -> str:
        text = clean(_text(where, value))
        if text.lower() not in allowed:
            raise _refuse(where, f"expected one of {', '.join(allowed)}, got {text!r}")
        return text.lower()

    return check


def _texts(where: str, value: Any) -> tuple[str, ...]:
    if isinstance(value, _Text):
        return listed(value)
    if isinstance(value, str):
        value = listed(value)
        if not value:  # it must not mean the default, which for ``allow`` is everybody
            raise _refuse(where, "the string lists nothing; leave the option out to get its default")
    if isinstance(value, bytes) or not isinstance(value, Sequence):
        raise TypeError(f"{where} must be a str or a list of str, got {type(value).__name__}")
    return tuple(clean(_text(where, part)) for part in value)


def _from_multiaddr(value: Any) -> Any:
    """Convert a ``Multiaddr`` object to text, without importing its package. Return any other value unchanged."""
    return str(value) if isinstance(value, getattr(sys.modules.get("multiaddr"), "Multiaddr", ())) else value


def _address_texts(where: str, value: Any) -> tuple[str, ...]:
    return _texts(
        where, list(map(_from_multiaddr, value)) if isinstance(value, (list, tuple)) else _from_multiaddr(value)
    )


def _multiaddrs(where: str, value: Any) -> tuple[str, ...]:
    return tuple(check_address(where, text) for text in _address_texts(where, value))


def _peers(where: str, value: Any) -> tuple[str, ...]:
    return tuple(_converted(where, text, meant_peer) for text in _address_texts(where, value))


def _host_peers(where: str, value: Any) -> tuple[str, ...]:
    return tuple(_converted(where, text, partial(meant_peer, on_host=True)) for text in _address_texts(where, value))


def _peer_ids(where: str, value: Any) -> tuple[str, ...]:
    return tuple(map(meant_peer_id, _texts(where, value)))


def _listen(where: str, value: Any) -> tuple[str, ...]:
    found = _multiaddrs(where, value)
    for address in found:
        if is_name(address):
            raise _refuse(
                where,
                f"{plain(address)!r} is a host name; use an IP address of this host, or 0.0.0.0:PORT for all of "
                "its addresses",
            )
    return found


def _libp2p(where: str, value: Any) -> tuple[str, ...]:
    found = _listen(where, value)
    if found:
        _require_libp2p(where)
    return found


def _of_libp2p(where: str, value: Any) -> Any:
    """Accept an option whose value is a py-libp2p object, without checking its type.

    ``tauraft.server.mesh.options`` checks the type later, because the check has to import py-libp2p.
    """
    _require_libp2p(where)
    return value


def _require_libp2p(where: str) -> None:
    from importlib.util import find_spec

    if find_spec("libp2p") is None:
        raise _refuse(
            where,
            f"this option needs py-libp2p, which requires Python 3.13 or earlier: {how_to_install('libp2p')}",
        )


def _discoverers(where: str, value: Any) -> tuple[str, ...]:
    return tuple(dict.fromkeys(_converted(where, way, check_way) for way in _texts(where, value)))


def _storage(where: str, value: Any) -> str:
    text = clean(_text(where, value))
    text = text.lower() if text.lower() in ("segment", "memory") else text
    if text == "duckdb":
        raise _refuse(
            where,
            "the log can no longer be stored in DuckDB files; remove storage=, and query the state and its history "
            "with cluster.sql(). A node that has a DuckDB log must join again with a new data_dir",
        )
    if text not in ("segment", "memory") and not is_plugin_name(text):
        raise _refuse(where, f"expected segment, memory or the dotted name of a storage plugin, got {text!r}")
    return text


def _keys(where: str, value: Any) -> tuple[Key, ...]:
    if isinstance(value, _Text):
        value = [part.encode() for part in value.split(",")]
    given = (value,) if isinstance(value, bytes) else value
    if isinstance(given, str) or not isinstance(given, Sequence) or not all(isinstance(key, bytes) for key in given):
        raise TypeError(
            f"{where} must be bytes (the contents of a file that `tauraft key` wrote) or a list of such keys"
        )
    try:
        return parse_keys(*given)
    except ValueError as error:
        raise _refuse(where, str(error)) from None


def _max_versions(where: str, value: Any) -> tuple[tuple[str, int], ...]:
    if isinstance(value, str):
        pairs = [part.partition("=") for part in listed(value)]
        if not all(version for _, _, version in pairs):
            raise _refuse(where, f"expected NAME=VERSION, such as acme.tally=1, got {value!r}")
        value = {name: _Text(version) for name, _, version in pairs}
    if value not in (None, ()) and not isinstance(value, Mapping):
        raise TypeError(f"{where} must be a dict from plugin names to versions, got {type(value).__name__}")
    for name in value or ():
        if not is_plugin_name(_text(where, name)) or is_bundled(name):
            raise _refuse(where, f'expected the name of one of your plugins, such as "acme.tally", got {name!r}')
    return tuple(sorted((name, _whole(0, 1 << 31)(where, version)) for name, version in (value or {}).items()))


def _plugins(where: str, value: Any) -> tuple[object, ...]:
    if isinstance(value, (str, bytes)) or not isinstance(value, Sequence):
        raise TypeError(f"{where} must be a list of modules, objects or FSM classes, got {type(value).__name__}")
    return tuple(value)


_CHECKS: Mapping[str, Callable[[str, Any], Any]] = {
    "namespace": lambda where, value: _namespace(_text(where, value)),  # the command line's default
    "data_dir": _optional(_path),
    "preset": _choice(*PRESETS),
    "storage": _storage,
    "listen": _listen,
    "peers": _peers,
    "addresses": _peers,
    "discovery": _discoverers,
    "expect": _optional(_whole(1, 99)),
    "max_voters": _whole(1, 9),
    "forget_after": _number(0, MAX_DURATION_S),
    "max_level": _optional(_whole(1, 999)),
    "max_versions": _max_versions,
    "bootstrap_timeout": _optional(_number(0, 3_600)),
    "bootstrap_threshold": _number(0.01, 1, "bootstrap timeouts"),
    "force_bootstrap": _boolean,
    "encryption_key": _optional(_keys),
    # The path is made absolute because the file is read again later.
    "key_file": _optional(lambda where, value: os.path.abspath(_path(where, value))),
    "allow": _peer_ids,
    "join_token": _optional(_join_token),
    "insecure": _boolean,
    "plugins": _plugins,
    "session_ttl": _number(1, 3_600),
    "shutdown_timeout": _number(0, 86_400),
    "stale": _boolean,
    "timeout": _number(0.001, 60),
    "lease_reads": _lease_reads,
    "snapshot_dir": _optional(_path),
    "history_bytes": _whole(0, 1 << 50),
    "sql_memory_bytes": _whole(MIN_SQL_MEMORY_BYTES, 1 << 50),
    "on_close": _choice("stay", "leave"),
    "label": _optional(_label),
    "switch_interval": _optional(_number(0.00001, 1)),
    "host": _optional(_of_libp2p),
    "host_discovery": _optional(_of_libp2p),
    "libp2p": _libp2p,
    "backup_url": _optional(_backup_url),
    "backup_interval": _number(1, MAX_DURATION_S),
    "backup_keep": _whole(1, 10_000),
    "disposable": _boolean,
}
# For these options, an empty environment variable means "none" instead of "use the default".
_MAY_BE_EMPTY: Final = frozenset(
    {"data_dir", "listen", "peers", "addresses", "discovery", "expect", "max_level", "bootstrap_timeout"}
    | {"encryption_key", "key_file", "allow", "join_token", "snapshot_dir", "label", "switch_interval", "libp2p"}
    | {"backup_url", "max_versions"}
)
