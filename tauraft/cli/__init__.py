"""The `tauraft` command line, and what a plugin needs to add commands to it.

A command is an ordinary click command. ``pass_client`` gives it the global options and a connected client:

    import click
    import tauraft
    from tauraft.cli import Output, pass_client

    @click.command()
    @click.argument("name")
    @pass_client
    def hits(client: tauraft.Client, name: str) -> Output:
        "Print the counter NAME."
        value = client.counter(name).get()
        return {"name": name, "value": value}, str(value)

The plugin registers it in the hook ``tauraft_cli``. Use ``pass_target`` for a command that waits or prints more than
once, ``paginated`` for a long list, ``watch_table`` for a stream of changes, and ``long_running`` for a command that
works until it is stopped. To fail, raise a ``TauraftError``: it is printed as text or as JSON, and sets the exit code.

A command need not set up logging. tauraft's warnings, such as why a call is still waiting, are printed on stderr.

The names in ``__all__`` are public. The modules inside this package are not.
"""

from tauraft.cli.groups import CommandGroup
from tauraft.cli.holding import run_while_held
from tauraft.cli.http_server import http_options
from tauraft.cli.listing import Fetch, Listing, fetch_all, fetch_by_name, fetch_rows, paginated, paginated_reader
from tauraft.cli.output import bytes_to_json, format_table, make_stdout_private, print_error, print_notice, to_json
from tauraft.cli.services import long_running
from tauraft.cli.target import Output, Reader, Seconds, Target, pass_client, pass_target
from tauraft.cli.times import read_time
from tauraft.cli.watching import (
    Line,
    follow_watch,
    require_leader_option,
    row_lines,
    since_option,
    state_line,
    watch_table,
)
from tauraft.util.elapsed import how_long_since
from tauraft.util.user_input import decode_text

__all__ = [
    "CommandGroup", "Fetch", "Line", "Listing", "Output", "Seconds", "Target", "bytes_to_json", "fetch_all",
    "fetch_by_name", "fetch_rows", "follow_watch", "format_table", "paginated", "pass_client", "pass_target",
    "print_error", "print_notice", "require_leader_option", "row_lines", "run_while_held", "since_option", "state_line",
    "to_json", "watch_table", "long_running", "http_options", "Reader", "paginated_reader", "make_stdout_private",
    "decode_text", "read_time", "how_long_since",
]  # fmt: skip
