"""The options of `service create` and `service update`, each defined once with its field in the spec.

A `Setting` has one value and the same flag in both commands. A `Collection` is repeatable: `create --env
A=1`, `update --env-add A=1 --env-rm B`.
"""

from __future__ import annotations

import os
import posixpath
import shlex
from collections.abc import Callable, Iterable, Mapping, Sequence
from functools import partial
from typing import Any, Final

import click

from swarmnet.api.v1 import types_pb2 as types
from swarmnet.cli.commands.service.collection import Collection
from swarmnet.cli.commands.service.mounts import parse_mount
from swarmnet.cli.commands.service.publishing import change_ports
from swarmnet.cli.commands.service.setting import F, Setting, count, duration, score, swappiness
from swarmnet.cli.parsing import names
from swarmnet.cli.parsing.arguments import parse_environment, parse_pairs
from swarmnet.cli.parsing.values import (
    parse_bytes,
    parse_cpus,
    parse_file,
    parse_host,
    parse_network,
    parse_ratio,
    parse_ulimit,
)
from swarmnet.core.errors import InvalidArgument
from swarmnet.core.orchestrator.attached import OF_A_COMMAND
from swarmnet.core.orchestrator.generic_resources import parse_wanted

CONDITIONS: Final = {
    "any": types.RESTART_CONDITION_ANY,
    "on-failure": types.RESTART_CONDITION_ON_FAILURE,
    "none": types.RESTART_CONDITION_NONE,
}
ENDPOINTS: Final = {"vip": types.ENDPOINT_MODE_VIP, "dnsrr": types.ENDPOINT_MODE_DNSRR}
ORDERS: Final = {
    "stop-first": types.UPDATE_ORDER_STOP_FIRST,
    "start-first": types.UPDATE_ORDER_START_FIRST,
}
ACTIONS: Final = {
    "pause": types.FAILURE_ACTION_PAUSE,
    "continue": types.FAILURE_ACTION_CONTINUE,
    "rollback": types.FAILURE_ACTION_ROLLBACK,
}
NO_CHECK: Final = "NONE"


def split_arguments(text: str, flag: str = "--args") -> list[str]:
    """Split an option's value into words as a shell would."""
    try:
        return shlex.split(text)
    except ValueError as error:
        raise InvalidArgument(f"invalid {flag} {text!r}: {error}", hint="Close every quote.") from None


def _policy(what: str) -> Iterable[Setting]:
    """Yield the --update-* or --rollback-* options. `what` is "update" or "rollback"."""
    actions = {name: value for name, value in ACTIONS.items() if what == "update" or name != "rollback"}
    flag, path = f"--{what}", what
    yield Setting(
        f"{flag}-parallelism",
        f"{path}.parallelism",
        "N",
        "Maximum number of tasks replaced simultaneously; 0 for all.  [default: 1]",
        count,
    )
    yield Setting(f"{flag}-delay", f"{path}.delay", "TIME", "Delay between batches of tasks.", duration)
    yield Setting(
        f"{flag}-failure-action",
        f"{path}.failure_action",
        "",
        "Action when too many new tasks fail.  [default: pause]",
        choices=actions,
    )
    yield Setting(
        f"{flag}-monitor",
        f"{path}.monitor",
        "TIME",
        "How long to monitor each new task for failure.  [default: 5s]",
        duration,
    )
    yield Setting(
        f"{flag}-max-failure-ratio",
        f"{path}.max_failure_ratio",
        "RATIO",
        "Failure rate to tolerate, 0 to 1.  [default: 0]",
        lambda text, _: parse_ratio(text),
    )
    yield Setting(
        f"{flag}-order",
        f"{path}.order",
        "",
        "Stop the old task first, or start the new one first.  [default: stop-first]",
        choices=ORDERS,
    )


def _resources(flag: str, path: str, verb: str) -> Iterable[Setting]:
    yield Setting(
        f"--{flag}-cpu",
        f"{path}.nano_cpus",
        "CPUS",
        f"{verb} CPUs, e.g. 0.5.",
        lambda text, _: parse_cpus(text),
    )
    yield Setting(
        f"--{flag}-memory",
        f"{path}.memory_bytes",
        "BYTES",
        f"{verb} memory, e.g. 512M.",
        lambda text, _: parse_bytes(text),
    )


SETTINGS: Final[Sequence[Setting]] = (
    Setting("--replicas", "replicas", "N", "Number of tasks; for a job, the number of completions.", count),
    Setting(
        "--max-concurrent",
        "max_concurrent",
        "N",
        "Number of job tasks to run concurrently; 0 for all.",
        count,
    ),
    Setting(
        "--replicas-max-per-node",
        "max_replicas_per_node",
        "N",
        "Maximum number of tasks per node; 0 for unlimited.",
        count,
    ),
    *_resources("limit", "limits", "Limit"),
    Setting(
        "--memory-swap",
        "limits.swap_bytes",
        "BYTES",
        "Limit swap, in addition to --limit-memory; -1 for unlimited.",
        lambda text, _: -1 if text == "-1" else parse_bytes(text),
    ),
    Setting(
        "--memory-swappiness",
        "limits.swappiness",
        "N",
        "Memory swappiness, 0 to 100.",
        swappiness,
    ),
    Setting(
        "--oom-score-adj",
        "oom_score_adj",
        "N",
        "OOM score adjustment, -1000 (killed last) to 1000 (killed first).",
        score,
    ),
    Setting(
        "--log-driver",
        "log_driver.name",
        "DRIVER",
        "Logging driver, for tasks that run as Docker containers.",
    ),
    Setting("--limit-pids", "limits.pids", "N", "Limit the number of processes; 0 for unlimited.", count),
    *_resources("reserve", "reservations", "Reserve"),
    Setting(
        "--restart-condition",
        "restart.condition",
        "",
        "Restart a task when this condition is met.  [default: any]",
        choices=CONDITIONS,
    ),
    Setting(
        "--restart-delay",
        "restart.delay",
        "TIME",
        "Delay between restart attempts.  [default: 5s]",
        duration,
    ),
    Setting(
        "--restart-max-attempts",
        "restart.max_attempts",
        "N",
        "Maximum number of restarts; 0 for unlimited.",
        count,
    ),
    Setting(
        "--restart-window",
        "restart.window",
        "TIME",
        "Window in which restart attempts are counted.",
        duration,
    ),
    *_policy("update"),
    *_policy("rollback"),
    Setting(
        "--stop-grace-period",
        "stop_grace_period",
        "TIME",
        "Time between the stop signal and SIGKILL.  [default: 10s]",
        duration,
    ),
    Setting(
        "--stop-signal",
        "stop_signal",
        "SIGNAL",
        "Signal to stop a task.  [default: the image's, or SIGTERM]",
    ),
    Setting(
        "--entrypoint",
        "entrypoint",
        "COMMAND",
        "Overwrite the image's entrypoint.",
        split_arguments,
    ),
    Setting("--hostname", "hostname", "NAME", "Hostname of the tasks."),
    Setting("--user", "user", "USER[:GROUP]", "User to run the command as.", short="-u"),
    Setting("--workdir", "workdir", "PATH", "Working directory of the command.", short="-w"),
    Setting(
        "--health-cmd",
        "health.test",
        "COMMAND",
        "Command to check health; exit status 0 means healthy.",
        lambda text, _: ["CMD-SHELL", text] if text else [],
    ),
    Setting(
        "--health-interval",
        "health.interval",
        "TIME",
        "Time between health checks.  [default: 30s]",
        duration,
    ),
    Setting(
        "--health-timeout",
        "health.timeout",
        "TIME",
        "Maximum time that one health check may take.  [default: 30s]",
        duration,
    ),
    Setting(
        "--health-retries",
        "health.retries",
        "N",
        "Consecutive failed checks after which a task is replaced.  [default: 3]",
        count,
    ),
    Setting(
        "--health-start-period",
        "health.start_period",
        "TIME",
        "Start period in which failed checks are not counted.",
        duration,
    ),
    Setting(
        "--health-start-interval",
        "health.start_interval",
        "TIME",
        "Maximum time between checks until the first success.  [default: 5s]",
        duration,
    ),
    Setting(
        "--endpoint-mode",
        "endpoint.mode",
        "",
        "Resolve the service name to a virtual IP, or to the task addresses.  [default: vip]",
        choices=ENDPOINTS,
    ),
)


def _all(parse: Callable[[str], Any]) -> Callable[[Sequence[str]], Sequence[Any]]:
    return lambda texts: [parse(text) for text in texts]


_SECRETS: Final = "/run/secrets"


def _target(folder: str, file: types.FileReference) -> str:
    """Return the path of a secret or config inside a task."""
    return posixpath.join(folder, file.target or file.name)


def _reserve_generic(spec: types.ServiceSpec, added: Sequence[str], removed: Sequence[str]) -> None:
    for text in removed:
        kind = text.partition("=")[0]
        if kind not in spec.reservations.generic:
            raise InvalidArgument(
                f"service {spec.name} reserves no {kind}",
                hint="Run `swarmnet service inspect` to see its reservations.",
            )
        del spec.reservations.generic[kind]
    spec.reservations.generic.update(parse_wanted(added))


COLLECTIONS: Final[Sequence[Collection]] = (
    Collection("network", "networks", "NETWORK",
               "Attach to a network: NETWORK or name=NETWORK,alias=NAME.",
               lambda texts: [parse_network(text).network for text in texts]),
    Collection("env", "env", "KEY[=VALUE]", "Set an environment variable.",
               lambda texts: parse_environment(texts, os.environ), lambda each: each.partition("=")[0], "-e"),
    Collection("constraint", "constraints", "EXPR",
               "Placement constraint, e.g. node.labels.zone==a.", list,
               is_named=lambda each, text: each.replace(" ", "") == text.replace(" ", "")),
    Collection("placement-pref", "placement_preferences", "PREF",
               "Placement preference, e.g. spread=node.labels.zone.", list),
    Collection("mount", "mounts", "MOUNT", "Mount type=volume|bind|tmpfs,source=S,target=T[,readonly].",
               _all(parse_mount), lambda mount: mount.target,
               is_named=lambda mount, text: mount.target == posixpath.normpath(text)),
    Collection("secret", "secrets", "SECRET", "Expose a secret: NAME or source=NAME,target=FILE.",
               _all(parse_file), lambda file: file.name, place=partial(_target, _SECRETS)),
    Collection("config", "configs", "CONFIG", "Expose a config: NAME or source=NAME,target=FILE.",
               _all(parse_file), lambda file: file.name, place=partial(_target, "/")),
    Collection("ulimit", "ulimits", "ULIMIT", "Set a ulimit, e.g. nofile=1024:4096.",
               _all(parse_ulimit), lambda ulimit: ulimit.name),
    Collection("sysctl", "sysctls", "NAME=VALUE", "Set a kernel parameter, e.g. net.core.somaxconn=1024.",
               list, lambda each: each.partition("=")[0]),
    Collection("dns", "dns.servers", "ADDRESS", "DNS server for names outside the swarm.", list),
    Collection("dns-search", "dns.search", "DOMAIN", "DNS search domain.", list),
    Collection("dns-option", "dns.options", "OPTION", "DNS option for resolv.conf, e.g. ndots:2.", list),
    Collection("host", "dns.hosts", "NAME:ADDRESS", "Add a host-to-IP mapping.", _all(parse_host),
               is_named=lambda each, text: text == each.partition(":")[0] or parse_host(text) == each),
    Collection("group", "groups", "GROUP", "Add a supplementary user group.", list),
    Collection("container-label", "container_labels", "KEY[=VALUE]", "Set a container label.",
               lambda texts: list(map("=".join, parse_pairs(texts, "--container-label").items())),
               lambda each: each.partition("=")[0]),
    Collection("generic-resource", "reservations.generic", "KIND=NUMBER",
               "Reserve generic resources, e.g. gpu=1.", list, change=_reserve_generic),
    Collection("publish", "endpoint.ports", "PORT",
               "Publish 8080:80[/udp] or published=8080,target=80,mode=host.",
               list, str, "-p", change_ports),
)  # fmt: skip


_NAMES: Final = {"network": names.networks, "secret": names.secrets, "config": names.configs}
SWITCHES: Final = {
    "read-only": "Mount the root file system read-only.",
    "init": "Run an init as the first process.",
}


_RUN_ALIASES: Final[Mapping[str, Sequence[str]]] = {
    "--limit-cpu": ("--cpus",),
    "--limit-memory": ("-m", "--memory"),
    "--limit-pids": ("--pids-limit",),
    "--host": ("--add-host",),
    "--group": ("--group-add",),
    "--container-label": ("-l", "--label"),
}
"""The `docker run` aliases of these options."""
_NO_ALIASES: Final[Mapping[str, Sequence[str]]] = {}


def _applies_to_run(option: Setting | Collection) -> bool:
    return option.path.partition(".")[0] in OF_A_COMMAND


def run_options(command: F) -> F:
    """Add the options of `run`: the per-task options of `service create`, with `docker run` aliases."""
    command = _collections([each for each in COLLECTIONS if _applies_to_run(each)], command, _RUN_ALIASES)
    return _shared_options(command, [each for each in SETTINGS if _applies_to_run(each)], _RUN_ALIASES)


def create_options(command: F) -> F:
    """Add the options of `service create`."""
    return _output_options(_shared_options(_collections(COLLECTIONS, command)))


def _collections(
    collections: Sequence[Collection], command: F, aliases: Mapping[str, Sequence[str]] = _NO_ALIASES
) -> F:
    for option in reversed(collections):
        flag = f"--{option.name}"
        flags = (*filter(None, (option.short,)), flag, *aliases.get(flag, ()))
        command = click.option(*flags, key_of(option.name), multiple=True, metavar=option.metavar,
                               help=option.help, shell_complete=_NAMES.get(option.name))(command)  # fmt: skip
    return command


def update_options(command: F) -> F:
    """Add the options of `service update`."""
    for option in reversed(COLLECTIONS):
        for end in ("rm", "add"):
            metavar = option.metavar if end == "add" else option.metavar.partition("[")[0]
            help_ = option.help if end == "add" else "Remove an entry by name or target."
            flag = f"--{option.name}-{end}"
            command = click.option(flag, key_of(option.name, end), multiple=True, metavar=metavar, help=help_,
                                   shell_complete=_NAMES.get(option.name))(command)  # fmt: skip
    settings = [each._replace(help=each.help.partition("  [default")[0]) for each in SETTINGS]
    return _output_options(_shared_options(command, settings))  # no defaults: omitted settings are kept


def _output_options(command: F) -> F:
    """Add --log-opt and --tty. `run` lacks them, because it prints its command's output directly."""
    command = click.option(
        "--log-opt",
        multiple=True,
        metavar="KEY=VALUE",
        help="Logging driver option, e.g. max-size=10m or max-file=3.",
    )(command)
    return click.option("-t", "--tty/--no-tty", default=None, help="Allocate a pseudo-TTY.")(command)


def _shared_options(
    command: F, settings: Sequence[Setting] = SETTINGS, aliases: Mapping[str, Sequence[str]] = _NO_ALIASES
) -> F:
    for flag, help_ in SWITCHES.items():
        command = click.option(f"--{flag}/--no-{flag}", default=None, help=help_)(command)
    for flag, help_ in (
        ("--cap-drop", "Drop a Linux capability, or ALL."),
        ("--cap-add", "Add a Linux capability."),
    ):
        command = click.option(flag, multiple=True, metavar="CAPABILITY", help=help_)(command)
    command = click.option(
        "--no-healthcheck", is_flag=True, help="Disable health checks, including the image's."
    )(command)
    for setting in reversed(settings):
        command = setting.option(aliases.get(setting.flag, ()))(command)
    return command


def key_of(name: str, end: str = "") -> str:
    return f"{name.replace('-', '_')}_{end or 'all'}"
