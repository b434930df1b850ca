"""Runs a command or a function in a child process that cannot outlive this process.

`tauraft lock run` and cron jobs use it. A lock or a job passes to another host within milliseconds of this process's
death, so the child and everything that it has started must stop too.

The supervisor starts a *guard* (``guard.py``), which forks the *worker*. The worker gets its own session, and executes
the command or an interpreter that calls the function (``spawned_call.py``). Signals and the exit code travel through a
socket to and from the guard. The supervisor therefore works even if the application ignores SIGCHLD or reaps all
children itself.

The guard of a function is a fresh interpreter. That of a command is forked, so that it also works without an interpreter.
Python runs the application's finalizers and fork handlers inside ``os.fork``, where they can deadlock. A forked guard
therefore reports that it is ready, and waits for the supervisor's consent. Until then, the supervisor kills it directly.

These processes are out of reach:

- a process that another service starts for the worker, as systemd and Docker do;
- a process of a user whom this process may not signal, for which the supervisor waits;
- a process outside the worker's process group, if the system is not Linux or if the guard itself gets SIGKILL;
- every process but the worker, if the guard and this process both get SIGKILL;
- a guard that has deadlocked in ``os.fork``, if this process gets SIGKILL before it has noticed that.
"""

from __future__ import annotations

import gc
import json
import os
import re
import select
import signal
import socket
import sys
import threading
import warnings
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager, suppress
from datetime import timedelta
from functools import partial
from typing import IO, Any, Final, NoReturn

from tauraft import errors
from tauraft.engine.bridge import SignalState
from tauraft.engine.failures import in_words
from tauraft.engine.processes import child_logs, function_call, guard, job_process
from tauraft.engine.processes.guard import RunState
from tauraft.types import as_seconds
from tauraft.util import forks, system
from tauraft.util.logs import get_logger

_log: Final = get_logger("tauraft.supervisor")

GUARD_CODE: Final = 0  # an application that reaps the guard may interpret other codes: gunicorn shuts down on 3 and 4
CHECK_GUARD_S: Final = 1.0
READY_CHECKS: Final = 30  # a guard that is not ready after this many checks has deadlocked
READ_BYTES: Final = 1 << 16
MFD_CLOEXEC: Final = 1

_forking = threading.Lock()  # keeps one run's guard from inheriting the socket of another run that is just starting


class Supervisor:
    """Runs one command or function in a child process, which is killed with its descendants if this process dies.

    Call either ``run_command`` or ``spawn_function``, and only once. They block until the run ends, and raise
    ``InterruptedError`` without starting anything if ``terminate`` or ``kill`` was called before. The other methods
    never block or raise, and may be called at any time from any thread or signal handler.

    - ``name``: What the log calls this run.
    - ``grace``: The seconds between the SIGTERM of ``terminate`` and the SIGKILL that follows it.
    - ``logs_traceback``: Whether this process logs the traceback if a function raises an exception.

    These attributes describe a run that has ended:

    - ``traceback``: The traceback as text, if a function has raised an exception.
    - ``warning``: What a spawned function left running when its process had to exit, as it was logged.
    - ``has_expired``: Whether the run was ended at a deadline of ``bind``.
    - ``got_sigterm``: Whether the child or its guard got a SIGTERM that did not come from this object.
    """

    def __init__(self, name: str, grace: float | timedelta, *, logs_traceback: bool = True) -> None:
        self.check_platform("a supervised child process")
        self.traceback = self.warning = ""
        self.has_expired = self.got_sigterm = False
        self._tenures: dict[int, Any] = {}  # by the field of ``RunState`` that has their deadline
        self._name, self._logs_traceback = name, logs_traceback
        self._grace_s = as_seconds(grace)
        self._library = function_call.async_library_here()
        self._owner = os.getpid()
        self._lock = threading.RLock()  # reentrant, because a signal handler may interrupt its holder
        self._link: socket.socket | None = None
        self._unsent: list[str] = []
        self._is_stopped = False
        self._unready_guard: int | None = None
        self._reports: dict[str, Any] = {}

    @staticmethod
    def check_platform(what: str) -> None:
        """Raise ``InvalidOption`` on Windows, where nothing can be supervised. ``what`` names the refused feature.

        Call this before you acquire a hold or accept work for a child process.
        """
        system.require_posix(what, "do the work inside your Python process, or run it in WSL or in a container")

    @staticmethod
    def is_in_child() -> bool:
        """Return whether this process runs a supervisor's function. Background work should then accept no work."""
        return job_process.is_spawned_job

    def bind(self, tenure: Any, limit: Any = None) -> None:
        """Terminate the run when the ``Tenure`` ``tenure`` is lost, and kill it when the ``Tenure`` ``limit`` is.

        Their deadlines apply even while this process is frozen. Call this once, before the run.
        """
        for field, one, end in ((RunState.TERMINATE_AT, tenure, self.terminate), (RunState.KILL_AT, limit, self.kill)):
            if one is not None:
                self._tenures[field] = one
                one.state.add_hook(end)

    def run_command(
        self,
        command: Sequence[str],
        *,
        env: Mapping[str, str],
        cwd: str | None = None,
        user: str | None = None,
        stdin: bytes | None = None,
        on_output: Callable[[int, bytes], object] | None = None,
        keep_daemons: bool = False,
    ) -> int:
        """Run ``command`` and return its exit code, or -n if signal n killed it. Raise ``OSError`` if it cannot start.

        The run includes the command's background processes. Daemons, which have left the command's session, are
        terminated when all other processes have exited. Besides its standard streams, the command gets only the
        inheritable descriptors that its arguments name, such as ``/dev/fd/63``. With ``user``, it gets none of those.

        - ``env``, ``cwd``, ``user``: The command's environment, working directory and user name.
        - ``stdin``: The command's input, of at most 4 KiB. By default, the command shares this process's input.
        - ``on_output``: Is called with 1 (stdout) or 2 (stderr) and the bytes that the command has written there. By
          default, the command shares this process's output.
        - ``keep_daemons``: Neither signal nor wait for processes that have left the command's process group.
        """
        account = None if user is None else _account_of(user)
        with ExitStack() as stack:
            streams: dict[int, int] = {}
            readers: dict[int, Callable[[bytes], object]] = {}
            if stdin is not None:
                streams[0] = _pipe_with(stdin)
                stack.callback(os.close, streams[0])
            if on_output is not None:
                for number in (1, 2):
                    reads, streams[number] = os.pipe()
                    stack.callback(os.close, reads)
                    stack.callback(os.close, streams[number])
                    readers[reads] = partial(on_output, number)
            kept = _named_descriptors(command) if account is None else []
            work = partial(_execute, command, env, cwd, account, streams, kept)
            state = stack.enter_context(self._shared_state())
            scope = guard.GROUP if keep_daemons else guard.SESSION
            guard.prctl()  # load it now, because a forked child could deadlock in an import

            def start(link: int) -> int:
                return _fork(partial(_be_guard, scope, self._grace_s, self._owner, link, state, work), GUARD_CODE)

            return self._supervise(start, readers, state, is_ready=False)

    def spawn_function(
        self, load: Callable[[], Callable[[SignalState], object]], stopped: errors.TauraftError
    ) -> tuple[int, str | None]:
        """Start a fresh interpreter, and call the function that ``load()`` imports there.

        Return the child's exit code, and the function's exception as text.

        The function's argument is a flag that SIGTERM sets. SIGTERM also raises ``stopped`` in the function, or cancels
        it if it is a coroutine. A coroutine runs under trio if this object was created under trio, and otherwise under
        asyncio. Processes that the function leaves behind are terminated. The function does not notice a SIGTERM that
        comes from anywhere but this object. An exit with code 0 counts as a return, unless the function was told to
        stop.

        Both arguments are pickled. Django is set up if this process uses it, and the child's log records go to this
        process's handlers. The child's cluster objects connect as clients when they are first used.
        """
        import subprocess

        from tauraft.engine.processes import spawned_call
        from tauraft.engine.processes.interpreter import find_interpreter

        if (python := find_interpreter()) is None:
            raise OSError(
                'process="spawn" needs a Python interpreter, which this frozen program lacks; remove that option, or '
                "run the job on a regular Python installation"
            )
        with ExitStack() as stack:
            env = stack.enter_context(job_process.environment_for_job())
            state = stack.enter_context(self._shared_state())
            request = spawned_call.write_request(stack.enter_context(_unnamed_file()), load, stopped, self._library)

            def start(link: int) -> int:
                passed = request, link, state.descriptor
                command = [python, "-I", "-S", guard.__file__, "spawn", str(self._grace_s), str(self._owner)]
                command += [f"{link},{state.descriptor}", *spawned_call.command(python, *passed)]
                with _signals_blocked():  # the guard inherits this, and so survives a SIGTERM while it starts
                    process = subprocess.Popen(
                        command, env=env, stdin=subprocess.DEVNULL, pass_fds=passed, start_new_session=True
                    )
                process.returncode = GUARD_CODE  # ``_supervise`` reaps it
                return process.pid

            code = self._supervise(start, {}, state, is_ready=True)
            if "threads" in self._reports or ("result" in self._reports and code == -signal.SIGALRM):
                names = self._reports.get("threads")
                what = f"these threads: {names}" if names else "its remaining threads and exit handlers"
                self.warning = f"the process was ended {spawned_call.EXIT_S} s after its function, which cut off {what}"
                _log.warning("%s: %s. Let the function wait for its work", self._name, self.warning)
            return self._outcome_of_function(0 if "result" in self._reports else code, state)

    @contextmanager
    def _shared_state(self) -> Iterator[RunState]:
        with _unnamed_file() as file, ExitStack() as stack:
            os.write(file.fileno(), bytes(RunState.SIZE_BYTES))
            state = RunState(file.fileno())
            stack.callback(state.close)
            for field, tenure in self._tenures.items():
                stack.enter_context(tenure.sharing_deadline(partial(state.set, field)))
            yield state

    def _outcome_of_function(self, code: int, state: RunState) -> tuple[int, str | None]:
        may_be_early = self._reports.get("importing") or self.got_sigterm or state.is_set(RunState.WAS_TOLD_TO_STOP)
        if code == 0 and "result" not in self._reports and may_be_early:
            return code, "the process exited before the function returned"
        error, trace = self._reports.get("result") or (None, None)
        if trace:
            self.traceback = trace
            if self._logs_traceback:
                _log.error("%s raised an exception in its child process\n%s", self._name, trace)
        return code, error

    def send_signal(self, number: int) -> None:
        """Send a signal to the processes of the run, or do so as soon as they have started."""
        self._send(f"signal {number:d}")

    def terminate(self) -> None:
        """Send SIGTERM to the processes of the run, and SIGKILL to those that remain after the grace period."""
        self._is_stopped = True
        self._send("terminate")

    def kill(self) -> None:
        """Send SIGKILL to the processes of the run."""
        self._is_stopped = True
        self.send_signal(signal.SIGKILL)

    def _send(self, *lines: str) -> None:
        if os.getpid() != self._owner:
            return  # the run belongs to the parent of this forked process
        with self._lock:
            self._unsent += lines
            if self._is_stopped:
                self._kill_unready_guard()
            if self._link is not None:
                unsent, self._unsent = self._unsent, []
                for line in unsent:
                    with suppress(OSError):  # the run is over
                        self._link.send(f"{line}\n".encode(), socket.MSG_DONTWAIT | getattr(socket, "MSG_NOSIGNAL", 0))

    def _kill_unready_guard(self) -> None:
        with self._lock:
            pid, self._unready_guard = self._unready_guard, None
            if pid is not None:
                with suppress(ProcessLookupError):
                    os.kill(pid, signal.SIGKILL)
                guard.send_to_group(pid, signal.SIGKILL)  # the worker may have deadlocked in the second fork

    def _consent(self, link: socket.socket) -> None:
        """Let the guard begin unless it has been killed, and leave all further signals to it."""
        with self._lock:
            pid, self._unready_guard = self._unready_guard, None
            if pid is not None:
                self._unsent.insert(0, "")
                self._link = link
                self._send()

    def _supervise(
        self,
        start: Callable[[int], int],
        readers: Mapping[int, Callable[[bytes], object]],
        state: RunState,
        *,
        is_ready: bool,
    ) -> int:
        """Start the guard with ``start(its socket)``, which returns its process id, and return the worker's exit code."""
        with _forking:
            if self._is_stopped:
                raise InterruptedError("the run was stopped before it began")
            link, theirs = socket.socketpair()
            with theirs:
                try:
                    for end in (forks.keep_from_children(link), theirs):
                        end.setblocking(True)  # the application may have set a default timeout
                    pid = start(theirs.fileno())
                except BaseException:
                    link.close()
                    raise
        try:
            self._link, self._unready_guard = (link, None) if is_ready else (None, pid)
            self._send()
            self._listen(link, pid, readers)
        finally:
            self._kill_unready_guard()
            with self._lock:
                with suppress(OSError):
                    link.shutdown(socket.SHUT_RDWR)  # makes the guard kill the run if an exception has brought us here
                link.close()
            with suppress(ChildProcessError):
                os.waitpid(pid, 0)
        self.has_expired = "expired" in self._reports
        has_died_of_it = self._reports.get("exit") == -signal.SIGTERM and not state.is_set(RunState.WAS_TOLD_TO_STOP)
        self.got_sigterm = has_died_of_it or state.is_set(RunState.GOT_OUTSIDE_SIGTERM)
        return self._result()

    def _listen(self, link: socket.socket, pid: int, readers: Mapping[int, Callable[[bytes], object]]) -> None:
        """Collect the reports and the output of the run until the guard ``pid`` reports the end or dies.

        The end of a pipe or socket may never come, because any child that this process forks can inherit it.
        """
        events = select.poll()
        for descriptor in (link.fileno(), *readers):
            events.register(descriptor, select.POLLIN)
        unread, has_guard, checks = b"", True, 0
        while "exit" not in self._reports:
            ready = [descriptor for descriptor, _ in events.poll(CHECK_GUARD_S * 1000 if has_guard else 0)]
            for descriptor in readers.keys() & ready:
                readers[descriptor](os.read(descriptor, READ_BYTES))
            if link.fileno() in ready:
                try:
                    received = link.recv(READ_BYTES)
                except ConnectionError:
                    received = b""
                if not received:
                    break
                *lines, unread = (unread + received).split(b"\n")
                for kind, _, value in (line.partition(b" ") for line in lines):
                    with suppress(ValueError):
                        self._reports[kind.decode()] = json.loads(value)
                    if "log" in self._reports:
                        child_logs.handle(self._reports.pop("log"))
                if self._reports.pop("ready", False):
                    self._consent(link)
            elif not has_guard:
                break
            else:
                has_guard, checks = _is_running(pid), checks + 1
                if not has_guard:
                    self._unready_guard = None
                elif checks >= READY_CHECKS and self._unready_guard is not None:
                    raise OSError("the new process hangs, probably on a lock that another thread held at the fork")
        if "exit" not in self._reports and "worker" in self._reports:
            guard.send_to_group(self._reports["worker"], signal.SIGKILL)
        for descriptor, reader in readers.items():
            os.set_blocking(descriptor, False)
            with suppress(BlockingIOError):
                reader(os.read(descriptor, 16 * READ_BYTES))  # the most that a pipe can hold

    def _result(self) -> int:
        if "unstarted" in self._reports:
            raise OSError(*self._reports["unstarted"])
        if self._is_stopped and self._link is None:
            raise InterruptedError("the run was stopped before it began")
        if "daemons" in self._reports:
            _log.warning("%s left %d processes behind, which were terminated", self._name, self._reports["daemons"])
        if "exit" not in self._reports:
            _log.error("%s was killed, because the process that guards it has died", self._name)
        return int(self._reports.get("exit", -signal.SIGKILL))


def _is_running(child: int) -> bool:
    try:
        return os.waitpid(child, os.WNOHANG)[0] == 0
    except ChildProcessError:
        return False


def _account_of(user: str) -> tuple[int, int, list[int]]:
    """Return the user id, the group id and the other groups of ``user``."""
    import pwd

    try:
        entry = pwd.getpwnam(user)
    except KeyError:
        raise OSError(f"the user {user!r} does not exist") from None
    return entry.pw_uid, entry.pw_gid, os.getgrouplist(user, entry.pw_gid)


def _named_descriptors(command: Sequence[str]) -> list[int]:
    """Return the inheritable descriptors whose paths appear in ``command``, as they do after a shell's ``<(...)``.

    The others are closed, because a daemon that the command starts would keep them, and with them its caller's ``flock``.
    """
    named = []
    for argument in command:
        for descriptor in map(int, re.findall(r"/(?:dev|proc/self)/fd/([0-9]{1,9})\b", os.fsdecode(argument))):
            with suppress(OSError):  # the descriptor is not open
                if descriptor > 2 and os.get_inheritable(descriptor):
                    named.append(descriptor)
    return named


def _pipe_with(content: bytes) -> int:
    """Return the reading end of a pipe that contains ``content`` and then ends."""
    with _forking:  # another run's worker must not inherit the writing end
        reads, writes = os.pipe()
        try:
            os.set_blocking(writes, False)
            if os.write(writes, content) < len(content):
                os.close(reads)
                raise OSError(f"the input of {len(content)} bytes does not fit into a pipe")
        finally:
            os.close(writes)
    return reads


def _unnamed_file() -> IO[bytes]:
    # A file in memory also works if the file system is read-only. Pythons that were built for an old C library, as
    # conda's are, have no `os.memfd_create`.
    with suppress(AttributeError, ImportError, OSError):
        if sys.platform == "linux" and (descriptor := system.c_library().memfd_create(b"job", MFD_CLOEXEC)) >= 0:
            return open(descriptor, "w+b")
    import tempfile

    return tempfile.TemporaryFile()


@contextmanager
def _signals_blocked() -> Iterator[None]:
    mask = signal.pthread_sigmask(signal.SIG_BLOCK, signal.valid_signals())
    try:
        yield
    finally:
        signal.pthread_sigmask(signal.SIG_SETMASK, mask)


def _fork(child: Callable[[], object], code: int) -> int:
    """Call ``child`` in a forked process in which all signals are blocked, and return that process's id.

    If ``child`` returns or raises, the process exits with ``code``.
    """
    # Python warns about every fork in a process with threads, and tauraft always has threads. If warnings are errors,
    # Python 3.15 raises the warning after it has forked. Adding a filter makes Python repeat the application's own
    # warnings, so it is added only if another filter could take precedence.
    if getattr(warnings.filters and warnings.filters[0][3], "pattern", "") != __name__:
        warnings.filterwarnings("ignore", ".*use of fork", DeprecationWarning, __name__)
    with _signals_blocked():
        pid = os.fork()
        if pid == 0:
            try:
                child()
            finally:
                os._exit(code)  # skip the application's exit handlers and buffers
        return pid


def _be_guard(
    scope: str, grace_s: float, owner: int, link: int, state: RunState, work: Callable[[int], NoReturn]
) -> None:
    report = partial(guard.report, link)

    def reporting_errors(step: Callable[[], object]) -> None:
        try:
            step()
        except OSError as error:
            name = os.fsdecode(error.filename) if isinstance(error.filename, bytes) else error.filename
            report("unstarted", [error.errno, error.strerror, name] if error.errno else [str(error)])
        except Exception as error:
            report("unstarted", [in_words(error)])

    def be_worker(gate: int, opens_gate: int) -> None:
        os.close(opens_gate)
        os.setsid()
        report("worker", os.getpid())
        if os.read(gate, 2):  # nothing runs unless the guard is ready
            os.close(gate)
            work(link)

    def begin() -> None:
        gc.freeze()  # the application's garbage may have finalizers that delete files or close shared connections
        os.setsid()
        _forget_signal_handlers()
        guard.prctl()(guard.PR_SET_CHILD_SUBREAPER, 1)
        _die_with_parent(signal.SIGKILL)
        gate, opens_gate = os.pipe()
        worker = _fork(partial(reporting_errors, partial(be_worker, gate, opens_gate)), guard.NOT_RUN)
        report("ready", True)
        if os.getppid() != owner or not os.read(link, 1):
            return
        _die_with_parent(signal.SIGCHLD)  # from now on, the parent's death only wakes the guard
        arguments = [scope, *map(str, (grace_s, owner, worker, link, opens_gate, state.descriptor))]
        # A new interpreter frees the copy of the application's memory, and survives a `pkill` of the application. If
        # Python is embedded, as in uWSGI, there is no interpreter to start, and this copy does the work.
        if os.path.basename(sys.executable or "").startswith("python") and os.path.isfile(guard.__file__):
            for descriptor in (link, opens_gate, state.descriptor):
                os.set_inheritable(descriptor, True)
            with suppress(OSError):
                os.execv(sys.executable, [sys.executable, "-I", "-S", guard.__file__, *arguments])
        guard.main(*arguments)

    reporting_errors(begin)


def _forget_signal_handlers() -> None:
    signal.set_wakeup_fd(-1)
    for number in signal.valid_signals() - {signal.SIGKILL, signal.SIGSTOP}:
        if number in (signal.SIGCHLD, signal.SIGTERM) or signal.getsignal(number) != signal.SIG_IGN:
            with suppress(OSError):
                signal.signal(number, signal.SIG_DFL)


def _execute(
    command: Sequence[str],
    env: Mapping[str, str],
    cwd: str | None,
    account: tuple[int, int, list[int]] | None,
    streams: Mapping[int, int],
    kept: Sequence[int],
    link: int,
) -> NoReturn:
    for number, descriptor in streams.items():
        os.dup2(descriptor, number)
        if account is not None:
            with suppress(OSError):
                os.fchown(number, *account[:2])  # otherwise the user could not open /dev/stdout
    first = 3
    for end in sorted({link, *kept, _end_of_descriptors()}):
        os.closerange(first, end)
        first = end + 1
    if account is not None:
        os.setgroups(account[2])
        os.setgid(account[1])
        os.setuid(account[0])
    _die_with_parent(signal.SIGKILL)  # a change of user clears this setting
    if cwd is not None:
        os.chdir(cwd)
    for number in (signal.SIGPIPE, signal.SIGXFSZ):  # Python ignores these
        signal.signal(number, signal.SIG_DFL)
    signal.pthread_sigmask(signal.SIG_SETMASK, ())
    os.execvpe(command[0], list(command), env)


def _end_of_descriptors() -> int:
    """Return a number above every open descriptor. The limit may be a billion, and some Pythons close one at a time."""
    try:
        return max(map(int, os.listdir("/dev/fd" if sys.platform == "darwin" else "/proc/self/fd"))) + 1
    except OSError:
        return min(max(os.sysconf("SC_OPEN_MAX"), 1024), 1 << 20)


def _die_with_parent(number: int) -> None:
    """Ask Linux to send this process the signal ``number`` when its parent dies."""
    guard.prctl()(guard.PR_SET_PDEATHSIG, number)


def _after_fork_in_child() -> None:
    global _forking
    _forking = threading.Lock()


forks.in_child(_after_fork_in_child)
