"""Provides a host on which a test starts, backs up and restores one node."""

import json

from click.testing import CliRunner

import tauraft
from tauraft.cli.main import root

NAMESPACE = "/raft/numbers"


class Host:
    def __init__(self, path):
        self.data_dir = str(path)

    def open(self, **options):
        return tauraft.Cluster(NAMESPACE, data_dir=self.data_dir, discovery=[], force_bootstrap=True, **options)

    def run(self, *words):
        result = CliRunner().invoke(root, ["-n", NAMESPACE, "--data-dir", self.data_dir, "--json", *map(str, words)])
        assert result.exit_code == 0, result.output
        return json.loads(result.stdout)

    def begin_anew(self, *words):
        """Restore or recover without a hold-off, because the old cluster's programs have ended."""
        return self.run(*words, "--hold-off", 0)

    def issue(self, backup=None, **options):
        """Return a new token, and new ids of a name that the first backup has and of one that it lacks."""
        with self.open(**options) as cluster:
            with cluster.lock("ledger") as hold:
                first = hold.token, cluster.ids("orders").reserve(1_000)[0], cluster.ids("later").reserve(1_000)[0]
            if backup is not None:
                backup.write_bytes(b"".join(cluster.backup()))
            return first
