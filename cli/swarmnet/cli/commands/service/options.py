"""The options of `service create` and `service update`: each is told once, with what it does to a spec.

A `Setting` has one value, and create and update take it alike. Of a `Collection` there are many:
`create --env A=1`, `update --env-add A=1 --env-rm B`.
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
    """`--args 'sleep 60'` as a shell would."""
    try:
        return shlex.split(text)
    except ValueError as error:
        raise InvalidArgument(f"invalid {flag} {text!r}: {error}", hint="Close every quote.") from None


def _policy(what: str) -> Iterable[Setting]:
    """The options for how an update or a rollback goes."""
    actions = {name: value for name, value in ACTIONS.items() if what == "update" or name != "rollback"}
    flag, path = f"--{what}", what
    yield Setting(
        f"{flag}-parallelism",
        f"{path}.parallelism",
        "N",
        "Replace so many tasks at a time; 0: all at once.  [default: 1]",
        count,
    )
    yield Setting(
        f"{flag}-delay", f"{path}.delay", "TIME", "Wait so long between one task and the next.", duration
    )
    yield Setting(
        f"{flag}-failure-action",
        f"{path}.failure_action",
        "",
        "What to do when too many new tasks fail.  [default: pause]",
        choices=actions,
    )
    yield Setting(
        f"{flag}-monitor",
        f"{path}.monitor",
        "TIME",
        "A new task that ends within this time has failed.  [default: 5s]",
        duration,
    )
    yield Setting(
        f"{flag}-max-failure-ratio",
        f"{path}.max_failure_ratio",
        "RATIO",
        "The share of tasks that may fail, 0 to 1.  [default: 0]",
        lambda text, _: parse_ratio(text),
    )
    yield Setting(
        f"{flag}-order",
        f"{path}.order",
        "",
        "Whether the old task stops first, or the new one starts.  [default: stop-first]",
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
    Setting("--replicas", "replicas", "N", "How many tasks run; of a job: how many are to complete.", count),
    Setting(
        "--max-concurrent",
        "max_concurrent",
        "N",
        "Of a job: run so many tasks at a time; 0: all at once.",
        count,
    ),
    Setting(
        "--replicas-max-per-node",
        "max_replicas_per_node",
        "N",
        "Run at most so many tasks on a node; 0: no limit.",
        count,
    ),
    *_resources("limit", "limits", "Limit"),
    Setting(
        "--memory-swap",
        "limits.swap_bytes",
        "BYTES",
        "Limit swap, in addition to --limit-memory; -1: no limit.",
        lambda text, _: -1 if text == "-1" else parse_bytes(text),
    ),
    Setting(
        "--memory-swappiness",
        "limits.swappiness",
        "N",
        "How readily the kernel swaps its memory, 0 to 100.",
        swappiness,
    ),
    Setting(
        "--oom-score-adj",
        "oom_score_adj",
        "N",
        "Kill it late (-1000) or early (1000) when memory runs out.",
        score,
    ),
    Setting(
        "--log-driver", "log_driver.name", "DRIVER", "Log driver of the engine that runs its containers."
    ),
    Setting("--limit-pids", "limits.pids", "N", "Limit processes; 0: no limit.", count),
    *_resources("reserve", "reservations", "Reserve"),
    Setting(
        "--restart-condition",
        "restart.condition",
        "",
        "When to start a task again that ended.  [default: any]",
        choices=CONDITIONS,
    ),
    Setting(
        "--restart-delay",
        "restart.delay",
        "TIME",
        "Wait so long before a task is started again.  [default: 5s]",
        duration,
    ),
    Setting(
        "--restart-max-attempts",
        "restart.max_attempts",
        "N",
        "Start a task again so many times at most; 0: no limit.",
        count,
    ),
    Setting("--restart-window", "restart.window", "TIME", "Count only starts within this time.", duration),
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
        "Signal that asks a task to stop.  [default: the image's, or SIGTERM]",
    ),
    Setting(
        "--entrypoint",
        "entrypoint",
        "COMMAND",
        "Run this in place of the image's entrypoint.",
        split_arguments,
    ),
    Setting("--hostname", "hostname", "NAME", "Host name of its tasks."),
    Setting("--user", "user", "USER[:GROUP]", "User that the command runs as.", short="-u"),
    Setting("--workdir", "workdir", "PATH", "Directory in which the command starts.", short="-w"),
    Setting(
        "--health-cmd",
        "health.test",
        "COMMAND",
        "Command that checks a task; exit status 0: healthy.",
        lambda text, _: ["CMD-SHELL", text] if text else [],
    ),
    Setting(
        "--health-interval", "health.interval", "TIME", "Time between two checks.  [default: 30s]", duration
    ),
    Setting(
        "--health-timeout",
        "health.timeout",
        "TIME",
        "A check that takes longer has failed.  [default: 30s]",
        duration,
    ),
    Setting(
        "--health-retries",
        "health.retries",
        "N",
        "Replace a task after so many failed checks in a row.  [default: 3]",
        count,
    ),
    Setting(
        "--health-start-period",
        "health.start_period",
        "TIME",
        "Failed checks do not count for so long after the start.",
        duration,
    ),
    Setting(
        "--health-start-interval",
        "health.start_interval",
        "TIME",
        "Longest time between checks until one succeeds.  [default: 5s]",
        duration,
    ),
    Setting(
        "--endpoint-mode",
        "endpoint.mode",
        "",
        "Its name leads to one virtual address, or to those of its tasks.  [default: vip]",
        choices=ENDPOINTS,
    ),
)


def _all(parse: Callable[[str], Any]) -> Callable[[Sequence[str]], Sequence[Any]]:
    return lambda texts: [parse(text) for text in texts]


_SECRETS: Final = "/run/secrets"


def _target(folder: str, file: types.FileReference) -> str:
    """The file's path in a task."""
    return posixpath.join(folder, file.target or file.name)


def _reserve_generic(spec: types.ServiceSpec, added: Sequence[str], removed: Sequence[str]) -> None:
    for text in removed:
        kind = text.partition("=")[0]
        if kind not in spec.reservations.generic:
            raise InvalidArgument(
                f"service {spec.name} reserves no {kind}",
                hint="`swarmnet service inspect` shows what it does.",
            )
        del spec.reservations.generic[kind]
    spec.reservations.generic.update(parse_wanted(added))


COLLECTIONS: Final[Sequence[Collection]] = (
    Collection("network", "networks", "NETWORK",
               "Connect it to a network; name=NETWORK,alias=NAME adds a name.",
               lambda texts: [parse_network(text).network for text in texts]),
    Collection("env", "env", "KEY[=VALUE]", "Set an environment variable.",
               lambda texts: parse_environment(texts, os.environ), lambda each: each.partition("=")[0], "-e"),
    Collection("constraint", "constraints", "EXPR",
               "Run only on nodes that fit, e.g. node.labels.zone==a.", list,
               is_named=lambda each, text: each.replace(" ", "") == text.replace(" ", "")),
    Collection("placement-pref", "placement_preferences", "PREF",
               "Spread its tasks, e.g. spread=node.labels.zone.", list),
    Collection("mount", "mounts", "MOUNT", "Mount type=volume|bind|tmpfs,source=S,target=T[,readonly].",
               _all(parse_mount), lambda mount: mount.target,
               is_named=lambda mount, text: mount.target == posixpath.normpath(text)),
    Collection("secret", "secrets", "SECRET", "Give it a secret as a file: NAME or source=NAME,target=FILE.",
               _all(parse_file), lambda file: file.name, place=partial(_target, _SECRETS)),
    Collection("config", "configs", "CONFIG", "Give it a config as a file: NAME or source=NAME,target=FILE.",
               _all(parse_file), lambda file: file.name, place=partial(_target, "/")),
    Collection("ulimit", "ulimits", "ULIMIT", "Limit each process, e.g. nofile=1024:4096.",
               _all(parse_ulimit), lambda ulimit: ulimit.name),
    Collection("sysctl", "sysctls", "NAME=VALUE", "Set a kernel parameter, e.g. net.core.somaxconn=1024.",
               list, lambda each: each.partition("=")[0]),
    Collection("dns", "dns.servers", "ADDRESS", "Server to ask for names that are not the swarm's.", list),
    Collection("dns-search", "dns.search", "DOMAIN", "Domain in which to look for short names.", list),
    Collection("dns-option", "dns.options", "OPTION", "Option of resolv.conf, e.g. ndots:2.", list),
    Collection("host", "dns.hosts", "NAME:ADDRESS", "Add a name that its tasks know.", _all(parse_host),
               is_named=lambda each, text: text == each.partition(":")[0] or parse_host(text) == each),
    Collection("group", "groups", "GROUP", "Add the command's user to a group.", list),
    Collection("container-label", "container_labels", "KEY[=VALUE]", "Label its containers.",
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
    "read-only": "Make the image's files read-only.",
    "init": "Run an init as the first process.",
}


_OF_RUN: Final[Mapping[str, Sequence[str]]] = {
    "--limit-cpu": ("--cpus",),
    "--limit-memory": ("-m", "--memory"),
    "--limit-pids": ("--pids-limit",),
    "--host": ("--add-host",),
    "--group": ("--group-add",),
    "--container-label": ("-l", "--label"),
}
"""The names that `docker run` has for these options."""
_NO_MORE: Final[Mapping[str, Sequence[str]]] = {}


def _of_a_command(option: Setting | Collection) -> bool:
    return option.path.partition(".")[0] in OF_A_COMMAND


def run_options(command: F) -> F:
    """The options of `run`: what `service create` has for each task, by the names of `docker run` as well."""
    command = _collections([each for each in COLLECTIONS if _of_a_command(each)], command, _OF_RUN)
    return _shared_options(command, [each for each in SETTINGS if _of_a_command(each)], _OF_RUN)


def create_options(command: F) -> F:
    """The options of `service create`, in the order of the tables."""
    return _output_options(_shared_options(_collections(COLLECTIONS, command)))


def _collections(
    collections: Sequence[Collection], command: F, more: Mapping[str, Sequence[str]] = _NO_MORE
) -> F:
    for option in reversed(collections):
        flag = f"--{option.name}"
        flags = (*filter(None, (option.short,)), flag, *more.get(flag, ()))
        command = click.option(*flags, key_of(option.name), multiple=True, metavar=option.metavar,
                               help=option.help, shell_complete=_NAMES.get(option.name))(command)  # fmt: skip
    return command


def update_options(command: F) -> F:
    """The options of `service update`."""
    for option in reversed(COLLECTIONS):
        for end in ("rm", "add"):
            metavar = option.metavar if end == "add" else option.metavar.partition("[")[0]
            help_ = option.help if end == "add" else "Remove it, by its name or target."
            flag = f"--{option.name}-{end}"
            command = click.option(flag, key_of(option.name, end), multiple=True, metavar=metavar, help=help_,
                                   shell_complete=_NAMES.get(option.name))(command)  # fmt: skip
    settings = [each._replace(help=each.help.partition("  [default")[0]) for each in SETTINGS]
    return _output_options(_shared_options(command, settings))  # what is not given stays as it is


def _output_options(command: F) -> F:
    """Adds the options for output, which `run` does not have: its command has its output here."""
    command = click.option(
        "--log-opt",
        multiple=True,
        metavar="KEY=VALUE",
        help="Option of the log driver, e.g. max-size=10m or max-file=3.",
    )(command)
    return click.option("-t", "--tty/--no-tty", default=None, help="Give its containers a terminal.")(command)


def _shared_options(
    command: F, settings: Sequence[Setting] = SETTINGS, more: Mapping[str, Sequence[str]] = _NO_MORE
) -> F:
    for flag, help_ in SWITCHES.items():
        command = click.option(f"--{flag}/--no-{flag}", default=None, help=help_)(command)
    for flag, help_ in (("--cap-drop", "Take a capability, or ALL."), ("--cap-add", "Give a capability.")):
        command = click.option(flag, multiple=True, metavar="CAPABILITY", help=help_)(command)
    command = click.option(
        "--no-healthcheck", is_flag=True, help="Turn off all health checks, the image's too."
    )(command)
    for setting in reversed(settings):
        command = setting.option(more.get(setting.flag, ()))(command)
    return command


def key_of(name: str, end: str = "") -> str:
    return f"{name.replace('-', '_')}_{end or 'all'}"
