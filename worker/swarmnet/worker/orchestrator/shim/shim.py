"""The process that holds one task, so that the task outlives its worker.

    python -I -S -c "... shim.run()" TASK_DIRECTORY READY_FD LOCK_FD

    worker ── shim (the host's namespaces; keeps the status file and the log; stops the task)
               └─ init (pid 1 of the task's namespaces; reaps, hands signals on; dies with the shim)
                   ├─ the task's command
                   └─ its health checks

It is a fork of the worker's fork server (fork_server.py), or has an interpreter of its own. Of swarmnet only
a few files are imported, and of the standard library only what is needed. The shim reads the task's `spec`,
and writes its `status` each time that it changes. It closes READY_FD once the command runs and is healthy, or
cannot be. It holds the lock on LOCK_FD for as long as anything of the task is alive: a lock that is free says
that the task is over, whoever has its pid by then.

SIGTERM: the task gets it too, and SIGKILL when its grace period is over.
"""

from __future__ import annotations

import errno
import os
import sys
import time

from swarmnet.host.libc import libc, numbers
from swarmnet.worker.orchestrator.sandbox import counted_calls, rootfs
from swarmnet.worker.orchestrator.sandbox.restrictions import become, restrain
from swarmnet.worker.orchestrator.sandbox.rootfs import call
from swarmnet.worker.orchestrator.shim import bencode, supervision, tasklog

TYPE_CHECKING = False
if TYPE_CHECKING:  # typing, collections and enum would cost a third of the interpreter's own start
    import _socket
    import signal
    from collections.abc import Iterable
    from typing import NoReturn

    from swarmnet.worker.orchestrator.sandbox.counted_calls import Answers
    from swarmnet.worker.orchestrator.shim.health import Checks
    from swarmnet.worker.orchestrator.shim.taskfiles import Belongings
else:
    import _signal as signal  # `signal` without the enum around it

_CLONE_NEWNS = 0x00020000
_CLONE_NEWUTS = 0x04000000
_CLONE_NEWIPC = 0x08000000
_CLONE_NEWPID = 0x20000000
_PR_SET_PDEATHSIG = 1
_S_IFMT, _S_IFIFO = 0o170000, 0o010000
_WAITED_FOR = supervision.WAITED_FOR
_OF_THE_TASKS_OWN = signal.valid_signals() - {signal.SIGKILL, signal.SIGSTOP}
"""What a worker ignores of these, its tasks would, and a shell could not trap it."""
NOT_STARTED = 125
"""The init's exit status when the command was never run."""


def encode(fields: Iterable[tuple[str, str]]) -> bytes:
    """What `decode` reads. A name may come more than once."""
    entries: dict[str, list[str]] = {}
    for name, value in fields:
        entries.setdefault(name, []).append(value)
    return bencode.encode(entries)


def decode(raw: bytes) -> dict[str, list[str]]:
    """ValueError for what is damaged."""
    if raw[:1] == b"d":
        found: dict[str, list[str]] = bencode.decode(raw)
        return found
    fields: dict[str, list[str]] = {}
    for entry in raw.split(b"\0")[:-1]:  # `name=value` and a NUL: the format of release 0.1.0
        name, _, value = os.fsdecode(entry).partition("=")
        fields.setdefault(name, []).append(value)
    return fields


class Spec:
    """What to run, from the file `spec`: see Launch.encode in the worker's taskdir.py."""

    def __init__(self, directory: str) -> None:
        with open(f"{directory}/spec", "rb") as file:
            fields = decode(file.read())
        self.namespace = fields["namespace"][0]
        self.hostname = fields["hostname"][0]
        self.root = fields["root"][0]
        self.workdir = fields["workdir"][0]
        self.user = tuple(int(each) for each in fields["user"][0].split(":"))
        self.groups = [int(each) for each in fields.get("group", ())]
        self.grace_s = float(fields["grace_s"][0])
        self.arguments = fields["argument"]
        self.environment = dict(each.split("=", 1) for each in fields.get("variable", ()))
        self.hidden = fields.get("hidden", [])
        self.sockets = fields.get("socket", [])
        self.resolv_conf = fields["resolv_conf"][0]
        self.stop_signal = int(fields["stop_signal"][0])
        self.cgroups = fields.get("cgroup", [])
        self.mounts = fields.get("mount", [])
        self.files = fields.get("file", [])
        self.capabilities = [int(each) for each in fields["capabilities"][0].split(",") if each]
        self.added = [int(each) for each in fields.get("added", ())]
        self.may_gain = "may_gain" in fields
        calls = fields.get("calls")
        self.calls = bytes.fromhex(calls[0]) if calls else _usual_calls(self.capabilities)
        self.handed_over = bytes.fromhex(fields.get("handed_over", [""])[0])
        self.directory = directory
        self.door: _socket.socket | None = None  # to the task's init: see counted_calls.py
        self.ulimits = [[int(part) for part in each.split(":")] for each in fields.get("ulimit", ())]
        self.sysctls = [each.split("=", 1) for each in fields.get("sysctl", ())]
        self.oom_score_adj = fields.get("oom_score_adj", [""])[0]
        self.log = tuple(int(fields[name][0]) if name in fields else 0 for name in ("log_bytes", "log_files"))
        self.check = fields.get("check", [])
        self.check_times = [float(each) for each in fields.get("check_times_s", [])]
        self.check_retries = int(fields.get("check_retries", ["0"])[0])


def _usual_calls(capabilities: list[int]) -> bytes:
    """The filter for a 0.1.0 worker, which passes none, and whose files were upgraded while it ran."""
    from swarmnet.worker.orchestrator.sandbox.syscalls import filter_for

    return filter_for(tuple(capabilities))


def main(directory: str, ready: int, lock: int) -> NoReturn:
    """Run the task to its end."""
    signal.pthread_sigmask(signal.SIG_BLOCK, _WAITED_FOR)
    os.umask(0o022)
    os.chdir("/")
    for inherited in (ready, lock):
        os.set_inheritable(inherited, False)
    write_status(directory, state="starting")
    ended: dict[str, object] = {"code": NOT_STARTED}
    try:
        spec = Spec(directory)
        out, err, reports = os.pipe(), os.pipe(), os.pipe()
        init, trouble = start_init(spec, ready, (out[1], err[1], reports[1]))

        def run_well() -> None:
            write_status(directory, state="running", init=init)
            os.close(ready)

        pipes = {out[0]: "o", err[0]: "e", reports[0]: supervision.REPORTS}
        watch = supervision.Supervision(
            init, spec.grace_s, tasklog.Writer(directory, *spec.log), pipes, run_well
        )
        if not trouble and not spec.check:
            run_well()
        ended = {"code": watch.run(), "stopped": int(watch.stopped), "unhealthy": watch.trouble}
    except (OSError, ValueError, LookupError) as error:
        trouble = reason(error)
    write_status(directory, synced=True, state="ended", trouble=trouble, **ended)
    os._exit(0)


def reason(error: Exception) -> str:
    """What went wrong, for people, and with which file."""
    if not isinstance(error, OSError) or not error.strerror:
        return repr(error)
    return f"{error.filename}: {error.strerror}" if error.filename else error.strerror


def write_status(directory: str, *, synced: bool = False, **fields: object) -> None:
    """Replace the file as a whole. It always says who the shim is.

    How a task ended is asked for after a power cut, too: that is `synced`, the names after the content.
    """
    raw = encode([("pid", str(os.getpid())), *((name, str(value)) for name, value in fields.items())])
    with open(f"{directory}/status.new", "wb") as file:
        file.write(raw)
        file.flush()
        if synced:
            os.fsync(file.fileno())
    os.rename(f"{directory}/status.new", f"{directory}/status")
    for path in (directory, os.path.dirname(directory)) if synced else ():
        folder = os.open(path, os.O_RDONLY)
        os.fsync(folder)
        os.close(folder)


def start_init(spec: Spec, ready: int, pipes: tuple[int, int, int]) -> tuple[int, str]:
    """Starts the task's first process: its pid, once the command runs; or why it does not run.

    `pipes` are for what the task writes to stdout and stderr, and for what its health checks say.
    """
    call("unshare", _CLONE_NEWPID)
    receive, send = os.pipe()
    shim = os.getpid()
    init = os.fork()
    if init == 0:
        os.close(receive)
        os.close(ready)
        for theirs, number in zip(pipes, (1, 2), strict=False):
            os.dup2(theirs, number)
        run_init(spec, shim, send, pipes[2])
    for each in (send, *pipes):
        os.close(each)
    with open(receive, "rb") as file:
        return init, file.read().decode(errors="replace").rstrip()


def run_init(spec: Spec, shim: int, errors: int, reports: int) -> NoReturn:
    """Be pid 1 of the task."""
    try:
        libc.prctl(_PR_SET_PDEATHSIG, signal.SIGKILL)
        if not os.path.exists(f"/proc/{shim}"):
            os._exit(NOT_STARTED)
        if spec.check:  # it cost every task's start, and among an image's files it is not to be found
            import swarmnet.worker.orchestrator.shim.health  # noqa: F401
        answers = _answers(spec, shim)
        _enter(spec, answers)
        task = os.fork()
        if task == 0:
            execute(spec, spec.arguments, errors)
    except Exception as error:
        os.write(errors, reason(error).encode(errors="replace"))
        os._exit(NOT_STARTED)
    os.close(errors)
    _look_after(spec, task, _checks(spec, reports), answers)


def _look_after(spec: Spec, task: int, checks: Checks | None, answers: Answers | None) -> NoReturn:
    """What init does until the task's command ends."""
    while True:
        caught = _next_signal(checks.deadline() if checks is not None else None, answers)
        if caught is None and checks is not None:
            checks.on_time()
        elif caught == signal.SIGCHLD:
            while (ended := _reap()) is not None:
                pid, status = ended
                if pid == task:
                    os._exit(exit_code(status))
                if checks is not None:
                    checks.on_exit(pid, status)
        elif caught == signal.SIGIO and checks is not None:
            checks.on_output()
        elif caught is not None:
            os.kill(task, spec.stop_signal if caught == signal.SIGTERM else caught)


def _answers(spec: Spec, shim: int) -> Answers | None:
    """None: the programs of the task make these calls as the users that they are."""
    if not spec.handed_over:
        return None
    try:
        answers = counted_calls.Answers(spec.directory, shim, supervision.signals())
    except OSError:  # not every file system has sockets
        return None
    spec.door = counted_calls.door(spec.directory)
    return answers


def _checks(spec: Spec, reports: int) -> Checks | None:
    """The task's health checks, if it has any; without them nobody reports."""
    if not spec.check:
        os.close(reports)
        return None
    from swarmnet.worker.orchestrator.shim.health import Checks, Health

    health = Health(spec.check_times, spec.check_retries, time.monotonic())
    return Checks(health, lambda output: _check(spec, output), lambda text: _tell(reports, text))


def _check(spec: Spec, output: int) -> NoReturn:
    os.dup2(output, 1)
    os.dup2(output, 2)
    execute(spec, spec.check, output)


def _tell(descriptor: int, text: bytes) -> None:
    os.write(descriptor, text)


def _next_signal(deadline: float | None, answers: Answers | None) -> int | None:
    """None: the deadline (monotonic) has passed, however many signals come."""
    if answers is not None:
        answers.serve(deadline)
    if deadline is None:
        return signal.sigwaitinfo(_WAITED_FOR).si_signo
    left_s = deadline - time.monotonic()
    info = signal.sigtimedwait(_WAITED_FOR, left_s) if left_s > 0 else None
    return info.si_signo if info is not None else None


def _reap() -> tuple[int, int] | None:
    try:
        pid, status = os.waitpid(-1, os.WNOHANG)
    except ChildProcessError:
        return None
    return (pid, status) if pid else None


def _enter(spec: Spec, answers: Answers | None) -> None:
    """Leave the host's namespaces, its files last."""
    take_limits(spec)
    belongings = _belongings(spec)
    enter_namespace(os.open(spec.namespace, os.O_RDONLY | os.O_CLOEXEC))
    call("unshare", _CLONE_NEWNS | _CLONE_NEWUTS | _CLONE_NEWIPC)
    for setting, value in spec.sysctls:
        _set_sysctl(setting, value)
    name = spec.hostname.encode()
    call("sethostname", name, len(name))
    rootfs.part()
    if belongings is not None:
        belongings.open()
    if spec.root == "/":
        rootfs.stay_on_host(spec.hidden, spec.sockets, spec.resolv_conf)
    else:
        rootfs.move_to(spec.root, spec.resolv_conf)
    rootfs.close_devices()
    if belongings is not None:
        belongings.place(on_host=spec.root == "/")
    if answers is not None:
        answers.keep_names()


def take_limits(spec: Spec) -> None:
    """Joins the task's cgroups, and tells the kernel how soon to end this process when memory runs out."""
    for group in spec.cgroups:
        with open(f"{group}/cgroup.procs", "wb") as file:
            file.write(b"0")
    with open("/proc/self/oom_score_adj", "r+") as file:
        if spec.oom_score_adj or file.read().startswith("-"):  # whoever protects a worker means no tasks
            file.write(spec.oom_score_adj or "0")


def enter_namespace(descriptor: int) -> None:
    call("setns", descriptor, 0)
    os.close(descriptor)


def _set_sysctl(setting: str, value: str) -> None:
    """Sets a sysctl of the namespaces that this process is in by now."""
    try:
        with open(f"/proc/sys/{setting}", "wb") as file:
            file.write(value.encode())
    except OSError as error:
        raise OSError(error.errno, f"cannot set {setting.replace('/', '.')}: {error.strerror}") from None


def _belongings(spec: Spec) -> Belongings | None:
    """The task's mounts, secrets and configs, before it loses sight of where they come from."""
    if not spec.mounts and not spec.files:
        return None
    from swarmnet.worker.orchestrator.shim.taskfiles import Belongings  # most tasks have none

    return Belongings(spec.mounts, spec.files)


def execute(spec: Spec, arguments: list[str], errors: int) -> NoReturn:
    """Become a command; the only way back is an error."""
    program = arguments[0]
    try:
        if spec.door is not None:
            counted_calls.hand_over(spec.handed_over, spec.door)
        for number, soft, hard in spec.ulimits:
            _limit(number, soft, hard)
        restrain(spec.capabilities, spec.calls, may_gain=spec.may_gain)
        os.setgroups(spec.groups)
        if spec.user != (0, 0):
            _give_output(spec.user[0])
            os.setgid(spec.user[1])
            if spec.user[0]:
                become(spec.user[0], spec.added)
        os.umask(0o022)
        _go_to(spec.workdir)
        for number in _OF_THE_TASKS_OWN:
            signal.signal(number, signal.SIG_DFL)
        signal.pthread_sigmask(signal.SIG_SETMASK, ())
        _search(program, arguments, spec.environment)
    except OSError as error:
        os.write(errors, f"{program}: {error.strerror}\n".encode())
    os._exit(127)


def _go_to(folder: str) -> None:
    try:
        os.chdir(folder)
    except OSError as error:
        why = f"cannot begin in {folder}: {error.strerror}; name another folder with --workdir, or mount one"
        raise OSError(error.errno, why) from None


def _limit(number: int, soft: int, hard: int) -> None:
    try:
        call("setrlimit", number, numbers(8, soft, hard))
    except PermissionError as error:
        with open("/proc/self/limits") as file:  # a title, then the limits by their numbers
            line = file.readlines()[1 + number]
        name, most = line[:26].strip().lower(), line[47:68].strip()
        wanted = f"{name} {'unlimited' if hard < 0 else hard}"
        why = f"{wanted}: more than this node's worker may give, whose own limit is {most}"
        raise PermissionError(error.errno, f"{why}; ask for less, or raise that limit") from None


def _give_output(user: int) -> None:
    """Lets the user open /dev/stdout and /dev/stderr, which are pipes."""
    for descriptor in (1, 2):
        if os.fstat(descriptor).st_mode & _S_IFMT == _S_IFIFO:
            os.fchown(descriptor, user, -1)


def _search(program: str, arguments: list[str], environment: dict[str, str]) -> None:
    """Runs the program as execvpe does, which would import modules that an image's root does not have.
    OSError if it is nowhere; one that is there and may not be run says so."""
    folders = (
        [""] if "/" in program else [f"{each}/" for each in environment.get("PATH", "").split(":") if each]
    )
    failure: OSError = FileNotFoundError(errno.ENOENT, os.strerror(errno.ENOENT))
    for folder in folders:
        try:
            os.execve(folder + program, arguments, environment)  # noqa: S606 - running it is the point
        except OSError as error:
            if error.errno not in (errno.ENOENT, errno.ENOTDIR):
                failure = error
    raise failure


def exit_code(status: int) -> int:
    code = os.waitstatus_to_exitcode(status)
    return code if code >= 0 else 128 - code


def close_others(last: int) -> None:
    """Closes what is above this descriptor: whoever started the worker may have left some open for all
    programs, and no task is to have them."""
    os.closerange(last + 1, os.sysconf("SC_OPEN_MAX"))


def run() -> NoReturn:
    from swarmnet.worker.orchestrator.shim.taskfiles import FILES_FD

    close_others(FILES_FD)
    main(sys.argv[1], *(int(each) for each in sys.argv[2:]))
