"""Decides whether a cluster that a node is about to found alone would be an accident, and words the refusal.

The input is ``Evidence``, which ``check`` gathers. This module does no I/O.
"""

from __future__ import annotations

import os
from collections.abc import Mapping
from typing import Any, Final

from tauraft.config import ClusterOptions
from tauraft.records import dataclass

# pytest and the CI services set these. Each test or job is meant to have a cluster of its own.
TEST_VARIABLES: Final = (
    *("PYTEST_CURRENT_TEST", "PYTEST_VERSION"),
    *("CI", "CODEBUILD_BUILD_ID", "JENKINS_URL", "TEAMCITY_VERSION", "TF_BUILD"),
)
# Notebooks and development containers set these. They often run in a pod, or beside those of other people.
WORKSPACE_VARIABLES: Final = (
    *("JPY_PARENT_PID", "JUPYTERHUB_USER", "NB_PREFIX"),
    *("CODER", "CODESPACES", "GITPOD_WORKSPACE_ID", "REMOTE_CONTAINERS"),
)
_ON_PURPOSE: Final = "To run a separate cluster on purpose, pass expect=1 or set TAURAFT_EXPECT=1"


@dataclass(frozen=True, slots=True)
class Intent:
    """What the options and the environment say about the cluster that the user wants."""

    is_explicit: bool = False  # an option says how the cluster forms
    is_test: bool = False
    is_workspace: bool = False
    chose_data_dir: bool = False
    chose_state_directory: bool = False
    has_backups: bool = False

    @classmethod
    def of(cls, options: ClusterOptions, environment: Mapping[str, str]) -> Intent:
        def is_set(name: str) -> bool:
            return environment.get(name, "").strip().lower() not in ("", "0", "false")

        return cls(
            is_explicit=options.expect is not None or options.bootstrap_timeout is not None or options.force_bootstrap,
            is_test=any(map(is_set, TEST_VARIABLES)),
            is_workspace=any(map(is_set, WORKSPACE_VARIABLES)),
            chose_data_dir=bool(options.data_dir),
            chose_state_directory=is_set("TAURAFT_STATE_DIR"),
            has_backups=options.backup_url is not None,
        )

    @property
    def is_open(self) -> bool:
        """Whether nothing shows that the user wants a cluster of this node alone."""
        return not (self.is_explicit or self.is_test)

    @property
    def is_meant_to_last(self) -> bool:
        return not (self.is_test or self.is_workspace)

    @property
    def depends_on_home(self) -> bool:
        """Whether only the home directory keeps this node apart from the host's other clusters of its name."""
        return self.is_open and self.is_meant_to_last and not (self.chose_data_dir or self.chose_state_directory)


@dataclass(frozen=True, slots=True)
class MissedFile:
    """A ``tauraft.toml`` that this process does not read, and its settings that lead to another cluster."""

    path: str
    settings: tuple[str, ...]


@dataclass(frozen=True, slots=True)
class Evidence:
    """What a new node has found around it. An empty field means that it has found nothing of that kind."""

    namespace: str
    data_dir: str
    intent: Intent = Intent()
    set_aside: str = ""  # a folder with this node's earlier data, whose tokens the new cluster would repeat
    missed_file: MissedFile | None = None
    ends_with_pod: bool = False
    has_unreachable_neighbor: bool = False  # a node shares the state directory, but not the network
    other_home: str = ""  # a data directory of this namespace under another home directory
    other_process: int | None = None  # the pid of a process that runs this namespace in another data directory


def why_refused(evidence: Evidence) -> str:
    """Return why the node must not found a cluster alone and what the user can do, or "" if it may."""
    if evidence.set_aside:
        # This applies even with ``expect=1``, which a sole member has in its settings from its first start.
        return why_not_empty(evidence.set_aside, evidence.data_dir)
    doubt = _doubt(evidence) if evidence.intent.is_open else ""
    return doubt and f"{doubt}. {_ON_PURPOSE}"


def why_not_empty(set_aside: str, data_dir: str, *, waits: bool = False) -> str:
    """Return why a node whose earlier data is in the folder ``set_aside`` begins no empty cluster."""
    # A node that waits has a new folder. `mv` would put the old one inside that, and the node would then begin empty.
    first = "stop this node and run `tauraft set-aside` again to clear its new folder, and then " if waits else ""
    return (
        f"this node's data was set aside in {set_aside}, and it found no cluster to join and no automatic backup. An "
        "empty cluster would repeat the old one's fencing tokens and ids. Start a member that has the data, or check "
        f"backup_url if you use one. Otherwise {first}use `tauraft restore` with a backup and the node's --data-dir, "
        "or remove `.old-N` from the old folder's name, and run `tauraft recover` if it is damaged. To begin empty, "
        f"delete the old folder or move it out of {data_dir}"
    )


def why_waiting(namespace: str, data_dir: str, file: str) -> str:
    """Return why a node in the default directory waits for the node that the settings file ``file`` describes."""
    return (
        f"this process does not read {file}, whose node now runs {namespace} in place of the older cluster in "
        f"{data_dir}. Both would grant the same locks, so this node waits until that one stops. Start the program in "
        f"{os.path.dirname(file)}, and delete {data_dir} if you do not need its data. {_ON_PURPOSE}"
    )


def missed_settings(options: ClusterOptions, unread: Mapping[str, Any]) -> tuple[str, ...]:
    """Return the settings in an unread file that would have kept a node with ``options`` from founding this cluster.

    A key or an address to listen on is not among them, because the same node can get those at a later start.
    """
    missed = [name for name in ("data_dir", "peers", "join_token", "backup_url") if not getattr(options, name)]
    missed = [name for name in missed if unread.get(name)]
    if options.discovery == ("local",) and unread.get("discovery") not in (None, "", "local", [], ["local"]):
        missed.append("discovery")
    if options.expect is None and unread.get("expect") not in (None, "", "1", 1):
        missed.append("expect")
    return tuple(sorted(missed))


def _doubt(evidence: Evidence) -> str:
    namespace, data_dir, intent = evidence.namespace, evidence.data_dir, evidence.intent
    if (file := evidence.missed_file) is not None:
        return (
            f"{file.path} sets {', '.join(file.settings)}, but this process does not read it, because only the working "
            "directory is searched for that file. It would form a second cluster that grants the same locks. Start the "
            f"program in {os.path.dirname(file.path)}, or pass it the same settings"
        )
    if evidence.ends_with_pod and intent.is_meant_to_last and not intent.has_backups:
        return (
            f"{data_dir} is deleted together with this pod or container, so each replica and each deployment would "
            "form an empty cluster that grants the same locks. Put data_dir on a persistent volume, or set "
            "disposable=True, or connect a tauraft.Client to a cluster that runs elsewhere"
        )
    if evidence.has_unreachable_neighbor:
        return (
            f"another node of {namespace} shares this one's state directory, but it runs in a container with its own "
            "network and listens only on loopback. This node would form a second cluster that grants the same locks. "
            "Give both the same data_dir, or set listen=, peers= and a key on both"
        )
    if intent.depends_on_home and (evidence.other_home or evidence.other_process is not None):
        found = (
            f"{namespace} already has a cluster on this host, in {evidence.other_home}"
            if evidence.other_home
            else f"process {evidence.other_process} of this host already runs {namespace} in another data directory"
        )
        return (
            f"{found}. This process has another user, HOME or state directory, so it would form a second cluster in "
            f"{data_dir} that grants the same locks. To share the cluster, run it as the same user and with the same "
            "environment"
        )
    return ""
