"""Imitates hosts that differ from the one on which the tests run, and runs ``smoke.py`` on them.

A *profile* is one difference, and a host combines several. Each host has its own mount, network, UTS and pid
namespaces, so it changes nothing outside its folder and leaves no process behind.
"""

from __future__ import annotations

import ctypes.util
import os
import resource
import shutil
import subprocess
import sys
import sysconfig
from collections.abc import Sequence
from dataclasses import dataclass, field
from pathlib import Path

HERE = Path(__file__).parent
UNSHARE = ("unshare", "--mount", "--net", "--uts", "--pid", "--fork", "--mount-proc", "--kill-child")
# The test's folder and the source tree are mounted here, because their parents may be closed to other users.
BASE = Path("/mnt")
USER = 54321  # has no entry in /etc/passwd
PYTHON_NAME = f"python{sysconfig.get_python_version()}"


@dataclass(frozen=True, slots=True)
class Profile:
    macro: str = ""
    """The definition that enables a part of ``shim.c``."""
    variables: dict[str, str] = field(default_factory=dict)
    limits: dict[int, int] = field(default_factory=dict)
    shell: str = ""
    """Commands that root runs in ``BASE``."""
    startup: str = ""
    """Code that every Python process runs first."""
    proof: str = "True"
    """An expression that is true on the host, for an imitation that could otherwise fail unnoticed."""


# The profiles are applied in this order.
PROFILES = {
    "one_cpu": Profile(
        macro="CPUS=1",
        shell="taskset -cp $(awk '/Cpus_allowed_list/ {print $2 + 0}' /proc/1/status) 1",
        proof="os.cpu_count() == 1",
    ),
    "many_cpus": Profile(macro="CPUS=128", proof="os.cpu_count() == 128"),
    "large_stack": Profile(limits={resource.RLIMIT_STACK: 64 << 20}),
    "unlimited_stack": Profile(limits={resource.RLIMIT_STACK: resource.RLIM_INFINITY}),
    "few_tasks": Profile(limits={resource.RLIMIT_NPROC: 100}, proof="os.getuid() != 0"),  # root has no such limit
    "few_files": Profile(limits={resource.RLIMIT_NOFILE: 256}),
    # This is systemd's LimitNOFILE=infinity.
    "unlimited_files": Profile(macro="OPEN_FILES=1073741816", proof="os.sysconf('SC_OPEN_MAX') > 10**9"),
    "no_close_range": Profile(macro="NO_CLOSE_RANGE"),  # as in a Python that was built for glibc before 2.34
    "files_in_use": Profile(
        limits={resource.RLIMIT_NOFILE: 4096},
        startup="import os; [os.open(os.devnull, os.O_RDONLY) for _ in range(1100)]",
        proof="max(os.pipe()) > 1024",  # too high for select()
    ),
    "long_path": Profile(
        variables={"TAURAFT_STATE_DIR": f"{BASE}/home/Zoë's Application Support [1]/{'long name ' * 12}/state"}
    ),
    "ascii": Profile(variables={"LC_ALL": "C", "PYTHONUTF8": "0"}, proof="sys.getfilesystemencoding() == 'ascii'"),
    "latin1": Profile(
        shell="localedef -i de_DE -f ISO-8859-1 ./de_DE",
        variables={"LOCPATH": str(BASE), "LC_ALL": "de_DE", "PYTHONUTF8": "0"},
        proof="sys.getfilesystemencoding() == 'iso8859-1'",
    ),
    "far_east": Profile(variables={"TZ": "Pacific/Chatham"}, proof="time.timezone < 0"),
    "far_west": Profile(variables={"TZ": "America/Adak"}, proof="time.timezone > 0"),
    "hostname": Profile(shell="venv/bin/python -c \"import socket; socket.sethostname('Zoës-Laptop_2.local')\""),
    "no_ipv6": Profile(macro="NO_IPV6"),
    "no_fallocate": Profile(macro="NO_FALLOCATE"),
    "no_machine_id": Profile(
        shell="touch empty; for f in /etc/machine-id /var/lib/dbus/machine-id; do [ ! -e $f ] || mount -B empty $f; done"
    ),
    "jemalloc": Profile(
        variables={"LD_PRELOAD": f"{BASE}/shim.so libjemalloc.so.2"},
        proof="'jemalloc' in open('/proc/self/maps').read()",
    ),
    "optimized": Profile(variables={"PYTHONOPTIMIZE": "2", "PYTHONPYCACHEPREFIX": f"{BASE}/home/bytecode"}),
    "strict": Profile(variables={"PYTHONWARNINGS": "error", "PYTHONDEVMODE": "1"}),
    "shadows": Profile(shell="cd cwd; touch queue.py types.py secrets.py signal.py random.py token.py"),
    "umask002": Profile(startup="import os; os.umask(0o002)"),
    "umask077": Profile(startup="import os; os.umask(0o077)"),
    "noexec_tmp": Profile(shell="mount -o remount,bind,noexec tmp"),
    # This is systemd's ProtectProc with ProcSubset.
    "hidden_proc": Profile(shell="mount -t proc -o hidepid=2,subset=pid proc /proc"),
    "user": Profile(shell=f"chown {USER}:{USER} home", proof="os.getuid() != 0"),
    "read_only": Profile(
        shell="mount -B home home; for m in $(stat -c %m / /tmp /var/tmp /dev/shm) tmp .; do mount -o remount,bind,ro $m; done",
        proof="not any(os.access(path, os.W_OK) for path in ('/tmp', '/var/tmp', '.'))",
    ),
    "macos": Profile(
        macro="MACOS",
        shell="mount -t tmpfs none /proc",
        startup="import tests.hosts.profiles.as_on_macos as macos; macos.install()",
        proof="not hasattr(os, 'fdatasync')",
    ),
    "pid1": Profile(),
}


def command(names: Sequence[str]) -> list[str]:
    """Return the command that runs ``smoke.py`` with the profiles ``names``. Run it in an empty folder."""
    return [*UNSHARE, sys.executable, __file__, *names]


def why_not(names: Sequence[str]) -> str:
    """Return the reason why this machine cannot imitate the profiles ``names``, or an empty string if it can."""
    if sys.platform != "linux" or os.geteuid() != 0:
        return "only root on Linux can imitate other hosts"
    if missing := [program for program in ("cc", "ip", "unshare") if shutil.which(program) is None]:
        return f"{missing[0]} is not installed"
    if subprocess.run([*UNSHARE, "true"], capture_output=True).returncode:
        return "no namespaces can be made"
    if _python(names) is None:
        return f"other users can run no {PYTHON_NAME}"
    if "jemalloc" in names and ctypes.util.find_library("jemalloc") is None:
        return "jemalloc is not installed"
    if "latin1" in names and not os.path.exists("/usr/share/i18n/locales/de_DE"):
        return "the sources of the locales are not installed"
    return ""


def _python(names: Sequence[str]) -> str | None:
    """Return this Python, or the system's of the same version if the host's user cannot reach this one."""
    ours = Path(sys.executable).resolve()
    if "user" not in names or all(folder.stat().st_mode & 0o001 for folder in ours.parents):
        return str(ours)
    return shutil.which(PYTHON_NAME, path="/usr/local/bin:/usr/bin")


def _install(python: str, profiles: Sequence[Profile]) -> None:
    """Mount the current folder at ``BASE``, and make a virtual environment there with this one's packages."""
    macros = [f"-D{profile.macro}" for profile in profiles if profile.macro]
    subprocess.run(["cc", "-shared", "-fPIC", "-o", "shim.so", *macros, HERE / "shim.c"], check=True)
    _shell("chmod 755 .; mkdir cwd home tmp tree packages; mount -t tmpfs none tmp; ip link set lo up")
    _shell('mount -B "$1" tree; mount -B "$2" packages', HERE.parents[2], sysconfig.get_path("purelib"))
    _shell(f"mount --rbind . {BASE}")
    os.chdir(BASE)
    subprocess.run([python, "-m", "venv", "--without-pip", "venv"], check=True)
    folders = ("tree", "tree/plugins", "tree/primitives", "tree/integrations", "packages")
    site = Path(f"venv/lib/{PYTHON_NAME}/site-packages")
    (site / "host.pth").write_text("".join(f"{BASE / folder}\n" for folder in folders) + "import host_startup\n")
    (site / "host_startup.py").write_text("\n".join(profile.startup for profile in profiles))
    script = Path("venv/bin/tauraft")
    script.write_text(f"#!{BASE}/venv/bin/python\n{Path(sys.executable).with_name('tauraft').read_text()}")
    script.chmod(0o755)


def _shell(script: str, *arguments: str | Path) -> None:
    subprocess.run(["sh", "-ec", script, "sh", *arguments], check=True)


def _main(names: Sequence[str]) -> None:
    assert os.getpid() == 1, "this program changes mounts, so it must run in namespaces of its own"
    assert set(names) <= set(PROFILES), names
    profiles = [profile for name, profile in PROFILES.items() if name in names]
    os.environ.pop("PYTHONPATH", None)
    os.umask(0o022)
    _install(str(_python(names)), profiles)
    variables = {
        "PATH": f"{BASE}/venv/bin:/usr/bin:/bin",
        "HOME": f"{BASE}/home",
        "TMPDIR": f"{BASE}/tmp",
        "LANG": "C.UTF-8",
        "LD_PRELOAD": f"{BASE}/shim.so",
    }
    for profile in profiles:
        variables |= profile.variables
        _shell(profile.shell)
        for kind, limit in profile.limits.items():
            resource.setrlimit(kind, (limit, limit))
    os.chdir("cwd")
    if "user" in names:
        os.setgroups([])
        os.setgid(USER)
        os.setuid(USER)
    proofs = [f"({profile.proof}) or sys.exit({f'not imitated: {profile.proof}'!r})" for profile in profiles]
    subprocess.run(["python", "-Pc", "\n".join(["import os, sys, time", *proofs])], env=variables, check=True)
    init = [] if "pid1" in names else ["sh", "-c", '"$@"; exit', "sh"]
    program = [*init, "python", f"{BASE}/tree/tests/hosts/profiles/smoke.py"]
    os.execvpe(program[0], program, variables)


if __name__ == "__main__":
    _main(sys.argv[1:])
