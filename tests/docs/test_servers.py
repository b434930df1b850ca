"""Tests the Flask page, and what where-it-runs.md says of reloaders, Hypercorn and Streamlit, with the real servers.

Only the servers' processes get their packages, from the folders ``FLASK_PACKAGES`` (with Hypercorn) and
``STREAMLIT_PACKAGES``. `make soak` installs them.
"""

from __future__ import annotations

import http.client
import os
import signal
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import closing, suppress
from pathlib import Path

import pytest

from tests.cluster.nodes import free_port
from tests.docs.recipes import recipe_text
from tests.polling import wait_until

pytestmark = pytest.mark.soak

TIMEOUT_S = 60
WARNING = "parent process of the reloader"
JOB = """
import tauraft

cluster = tauraft.Cluster("/raft/x")

@cluster.cron("@every 1s", name="report")
def report(tick):
    with open("ran", "a") as ran:
        print("old", file=ran)

cluster.start()
"""
WSGI = "import flask\napp = flask.Flask(__name__)\napp.get('/')(lambda: 'up')\n"
ASGI = """
from starlette.applications import Starlette
from starlette.responses import PlainTextResponse
from starlette.routing import Route

app = Starlette(routes=[Route("/", lambda request: PlainTextResponse("up"))], lifespan=globals().get("running"))
"""
SLOW_JOB = """
import asyncio, tauraft
from pathlib import Path
from tauraft_integrations.starlette import lifespan

cluster = tauraft.AsyncCluster("/raft/x", shutdown_timeout=60)

@cluster.cron("@every 1s", name="report")
async def report(tick):
    if Path("workers").exists() and len(Path("workers").read_text()) == 2:
        Path("began").touch()
        await asyncio.sleep(8)
        Path("ended").touch()

async def inside(app):
    with open("workers", "a") as workers:
        workers.write("x")
    yield

running = lifespan(cluster, inside)
"""
FAILING_TASK = """
import asyncio, os, tauraft
from contextlib import asynccontextmanager
from tauraft_integrations.starlette import lifespan

async def fail_once():
    while not os.path.exists("fail"):
        await asyncio.sleep(0.05)
    os.remove("fail")
    raise ConnectionError

@asynccontextmanager
async def inside(app):
    with open("workers", "a") as workers:
        workers.write("x")
    async with asyncio.TaskGroup() as tasks:
        tasks.create_task(fail_once())
        yield

running = lifespan(tauraft.AsyncCluster("/raft/x"), inside)
"""
STREAMLIT_PAGE = """
import streamlit as st
import tauraft

@st.cache_resource
def started():
    cluster = tauraft.Cluster("/raft/x")

    @cluster.cron("@every 1s", name="report")
    def report(tick):
        with open("ran", "a") as ran:
            print("old", file=ran)

    return cluster.start()

st.text(f"visit {started().counter('visits').add()}")
"""
# For each line of input, this runs the page again as a browser does, and prints its text or its exception.
BROWSER = """
import sys
from streamlit.proto.BackMsg_pb2 import BackMsg
from streamlit.proto.ForwardMsg_pb2 import ForwardMsg
from websockets.sync.client import connect

with connect(f"ws://127.0.0.1:{sys.argv[1]}/_stcore/stream", proxy=None) as socket:
    for line in sys.stdin:
        if line.strip() == "after an edit":  # until Streamlit has noticed it, a click runs the old code
            while not ForwardMsg.FromString(socket.recv(60)).session_event.script_changed_on_disk:
                pass
        socket.send(BackMsg(rerun_script={"query_string": ""}).SerializeToString())
        shown = ""
        while not (message := ForwardMsg.FromString(socket.recv(60))).HasField("script_finished"):
            shown += message.delta.new_element.text.body + message.delta.new_element.exception.message
        print(shown, flush=True)
"""


class Server:
    """Runs ``reports.py`` in a server, whose processes form their own group."""

    def __init__(self, folder: Path) -> None:
        self.folder, self.port = folder, free_port()
        self.process: subprocess.Popen[bytes] | None = None

    def start(self, source: str, arguments: str, packages: str = "FLASK_PACKAGES", **variables: str) -> None:
        (self.folder / "reports.py").write_text(source.replace("PORT", str(self.port)))
        variables |= {"TAURAFT_STATE_DIR": str(self.folder / "state"), "PYTHONPATH": os.environ[packages]}
        with (self.folder / "log").open("a") as log:
            self.process = subprocess.Popen(
                [sys.executable, "-B", *arguments.replace("PORT", str(self.port)).split()],
                cwd=self.folder, env=os.environ | variables, stdin=subprocess.DEVNULL, stdout=log, stderr=log,
                start_new_session=True,
            )  # fmt: skip

    def kill(self) -> None:
        if self.process is not None:
            with suppress(ProcessLookupError):
                os.killpg(self.process.pid, signal.SIGKILL)
            self.process.wait()
            self.process = None

    def edit(self, old: str, new: str) -> None:
        file = self.folder / "reports.py"
        assert old in file.read_text()
        file.write_text(file.read_text().replace(old, new))

    def get(self, path: str = "/") -> str:
        connection = http.client.HTTPConnection("127.0.0.1", self.port, timeout=TIMEOUT_S)
        with closing(connection), suppress(OSError, http.client.HTTPException):
            connection.request("GET", path)
            return connection.getresponse().read().decode()
        return ""

    def wait_for_page(self, text: str, path: str = "/") -> None:
        wait_until(lambda: text in self.get(path), f"the page has {text!r}", timeout_s=TIMEOUT_S, every_s=0.2)

    def read(self, name: str) -> str:
        return (self.folder / name).read_text() if (self.folder / name).exists() else ""

    def next_runs(self, count: int) -> set[str]:
        before = len(self.read("ran").split())
        wait_until(lambda: len(self.read("ran").split()) >= before + count, "the job has run", timeout_s=TIMEOUT_S)
        return set(self.read("ran").split()[before:])


@pytest.fixture
def server(tmp_path: Path) -> Iterator[Server]:
    server = Server(tmp_path)
    yield server
    server.kill()
    print(server.read("log"))


def flask_program() -> str:
    return recipe_text("integrations/flask.md", "Flask(__name__)").replace("debug=True", "debug=True, port=PORT")


GUNICORN = "-m gunicorn --workers 2 --no-control-socket --bind 127.0.0.1:PORT reports:app"


@pytest.mark.parametrize("arguments", ["-m flask --app reports run --debug --port PORT", "reports.py"])
def test_the_flask_program_reloads_its_job(server: Server, arguments: str) -> None:
    server.start(flask_program(), arguments)
    server.wait_for_page("all is well")
    server.edit("all is well", "edited")
    server.wait_for_page("edited")
    for _ in range(10):  # the job runs every 2 s, and the old one would overwrite the report
        time.sleep(0.5)
        assert server.get() == "edited"


@pytest.mark.parametrize("arguments", [GUNICORN, f"{GUNICORN} --preload", "-m flask --app reports run --port PORT"])
def test_the_flask_program_runs_without_a_reloader(server: Server, arguments: str) -> None:
    server.start(flask_program(), arguments)
    server.wait_for_page("all is well")
    assert "cron jobs" not in server.read("log")


def test_the_flask_program_runs_in_debug_mode_without_a_reloader(server: Server) -> None:
    server.start(flask_program(), GUNICORN, FLASK_DEBUG="1")
    server.wait_for_page("all is well")


def test_flasks_shell_runs_no_jobs(server: Server) -> None:
    (server.folder / "reports.py").write_text(JOB + WSGI)
    variables = {"TAURAFT_STATE_DIR": str(server.folder / "state"), "PYTHONPATH": os.environ["FLASK_PACKAGES"]}
    shell = subprocess.run(
        [sys.executable, "-m", "flask", "--app", "reports", "shell"],
        input="import reports, time; time.sleep(3); print(reports.cluster.schedules.history('report')[0].state)\n",
        cwd=server.folder, env=os.environ | variables, capture_output=True, text=True, check=True, timeout=TIMEOUT_S,
    )  # fmt: skip
    assert "FIRED" in shell.stdout and not server.read("ran")


def hypercorn_launcher(options: str = "") -> str:
    return (
        ASGI + "from hypercorn import config, run\nif __name__ == '__main__':\n    run.run(config.Config.from_mapping("
        f"application_path='reports:app', bind='127.0.0.1:PORT', {options}))"
    )


@pytest.mark.parametrize(
    ("application", "arguments"),
    [
        pytest.param(WSGI, "-m flask --app reports run --debug --port PORT", id="flask run --debug"),
        pytest.param(WSGI + "app.run(port=PORT, debug=True)", "reports.py", id="app.run"),
        pytest.param(
            ASGI + "import uvicorn\nif __name__ == '__main__': uvicorn.run('reports:app', port=PORT, reload=True)",
            "reports.py", id="uvicorn.run",
        ),
        pytest.param(ASGI, "-m hypercorn --reload --bind 127.0.0.1:PORT reports:app", id="hypercorn --reload"),
        pytest.param(hypercorn_launcher("use_reloader=True"), "reports.py", id="hypercorn's use_reloader"),
    ],
)  # fmt: skip
def test_only_the_edited_job_runs_after_a_reload(server: Server, application: str, arguments: str) -> None:
    server.start(JOB + application, arguments)
    server.wait_for_page("up")
    assert server.next_runs(2) == {"old"}
    assert WARNING not in server.read("log")
    server.edit('"old"', '"new"')
    wait_until(lambda: "new" in server.read("ran"), "the edited job has run", timeout_s=TIMEOUT_S)
    assert server.next_runs(3) == {"new"}
    assert WARNING in server.read("log")


def test_the_parent_of_flasks_reloader_notices_the_edit_of_an_extra_file(server: Server) -> None:
    (server.folder / "settings").touch()
    server.start(JOB + WSGI, "-m flask --app reports run --debug --extra-files settings --port PORT")
    server.wait_for_page("up")
    (server.folder / "settings").touch()
    wait_until(lambda: WARNING in server.read("log"), "the parent has given up its jobs", timeout_s=TIMEOUT_S)


@pytest.mark.parametrize("application", [WSGI + "app.run(port=PORT)", hypercorn_launcher()], ids=["flask", "hypercorn"])
def test_a_launcher_without_a_reloader_keeps_its_jobs_after_an_edit(server: Server, application: str) -> None:
    server.start(JOB + application, "reports.py")
    server.wait_for_page("up")
    server.edit('"old"', '"new"')
    assert server.next_runs(3) == {"old"}
    assert WARNING not in server.read("log")


def test_hypercorn_lets_a_run_finish_after_its_first_worker_has_exited(server: Server) -> None:
    server.start(SLOW_JOB + ASGI, "-m hypercorn --workers 2 --bind 127.0.0.1:PORT reports:app")
    wait_until((server.folder / "began").exists, "the job has begun", timeout_s=TIMEOUT_S)
    assert server.process is not None
    server.process.terminate()
    server.process.wait(TIMEOUT_S)
    assert (server.folder / "ended").exists()


def test_hypercorn_replaces_a_worker_whose_lifespan_has_failed(server: Server) -> None:
    server.start(FAILING_TASK + ASGI, "-m hypercorn --bind 127.0.0.1:PORT reports:app")
    server.wait_for_page("up")
    (server.folder / "fail").touch()
    wait_until(lambda: server.read("workers") == "xx", "a second worker has started", timeout_s=TIMEOUT_S)
    server.wait_for_page("up")


def test_a_streamlit_page_can_run_again_and_then_runs_its_edited_job(server: Server) -> None:
    arguments = (
        "-m streamlit run reports.py --server.address 127.0.0.1 --server.port PORT --server.headless true "
        "--browser.gatherUsageStats false --global.developmentMode false "
        # After an edit, Streamlit unloads the modules from PYTHONPATH, which here include its own.
        f"--server.folderWatchBlacklist {os.environ['STREAMLIT_PACKAGES']}"
    )
    server.start(STREAMLIT_PAGE, arguments, "STREAMLIT_PACKAGES")
    server.wait_for_page("ok", "/_stcore/health")
    with subprocess.Popen(
        [sys.executable, "-c", BROWSER, str(server.port)],
        env=os.environ | {"PYTHONPATH": os.environ["STREAMLIT_PACKAGES"]},
        stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True,
    ) as browser:  # fmt: skip

        def click(when: str = "") -> str:
            assert browser.stdin is not None and browser.stdout is not None
            print(when, file=browser.stdin, flush=True)
            return browser.stdout.readline().strip()

        assert [click() for _ in range(3)] == ["visit 1", "visit 2", "visit 3"]
        assert server.next_runs(2) == {"old"}
        server.edit('"old"', '"new"')
        assert click("after an edit") == "visit 4"
        server.next_runs(1)  # an old run may have been in progress
        assert server.next_runs(2) == {"new"}
