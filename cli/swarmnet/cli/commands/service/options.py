"""The options of `service create` and `service update`, each defined once with its field in the spec.

A `Setting` has one value and the same flag in both commands. A `Collection` is repeatable: `create --env
A=1`, `update --env-add A=1 --env-rm B`.
"""

import os
import posixpath
import shlex
from collections.abc import Callable, Iterable, Mapping, MutableSequence, Sequence
from functools import partial
from typing import Any, Final, NamedTuple, TypeVar

import click

from swarmnet.api.v1 import types_pb2 as types
from swarmnet.cli.commands.service.mounts import parse_mount
from swarmnet.cli.commands.service.publishing import change_ports
from swarmnet.cli.output.durations import parse_duration
from swarmnet.cli.parsing import names
from swarmnet.cli.parsing.arguments import parse_count, parse_environment, parse_pairs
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
from swarmnet.core.network.rules import egress_policy, policy
from swarmnet.core.orchestrator.attached import RUN_SPEC_FIELDS
from swarmnet.core.orchestrator.generic_resources import parse_wanted
from swarmnet.core.orchestrator.modes import endless_job_error, is_job
from swarmnet.core.orchestrator.privileges import ALL, ROOT_ONLY_IF_RESTORED, capability_name

F = TypeVar("F", bound=Callable[..., Any])


def duration(text: str, flag: str) -> object:
    try:
        return parse_duration(text)
    except InvalidArgument as error:
        raise InvalidArgument(f"{error.message} for {flag}", hint=error.hint) from None


def _text(text: str, _: str) -> str:
    return text


def swappiness(text: str, flag: str) -> int:
    return min(parse_count(text, flag), 1 << 31)


def score(text: str, flag: str) -> int:
    """Parse an OOM score adjustment, clamped to fit the API's field. The managers check the range."""
    return min(parse_count(text.removeprefix("-"), flag), 1 << 30) * (-1 if text[:1] == "-" else 1)


class Setting(NamedTuple):
    """A single-valued option. `path` is its field in the spec; `parse` takes the value and the flag name."""

    flag: str
    path: str
    metavar: str
    help: str
    parse: Callable[[str, str], Any] = _text
    choices: Mapping[str, int | str] | None = None
    short: str = ""

    @property
    def name(self) -> str:
        return self.flag.removeprefix("--").replace("-", "_")

    def option(self, more: Sequence[str] = ()) -> Callable[[F], F]:
        """Return the click option, with `more` as additional flag names."""
        kind = click.Choice(list(self.choices), case_sensitive=False) if self.choices is not None else None
        flags = (*filter(None, (self.short,)), self.flag, *more)
        return click.option(*flags, self.name, type=kind, metavar=self.metavar or None, help=self.help)

    def apply(self, spec: types.ServiceSpec, text: str) -> None:
        value = self.choices[text] if self.choices is not None else self.parse(text, self.flag)
        *outer, last = self.path.split(".")
        message: Any = spec
        for each in outer:
            message = getattr(message, each)
        message.SetInParent()
        field = getattr(message, last)
        if hasattr(field, "CopyFrom"):
            field.CopyFrom(value)
        elif isinstance(value, list):
            field[:] = value
        else:
            setattr(message, last, value)


class Collection(NamedTuple):
    """A repeatable option that edits a list in the service spec.

    `--NAME-rm` removes the elements that match by `is_named`, or else by `key`. An added element replaces the
    one with the same `place`, or else the same `key`. If `change` is set, it does the whole edit.
    """

    name: str
    path: str
    metavar: str
    help: str
    parse: Callable[[Sequence[str]], Sequence[Any]]
    key: Callable[[Any], str] = str
    short: str = ""
    change: Callable[[types.ServiceSpec, Sequence[str], Sequence[str]], None] | None = None
    is_named: Callable[[Any, str], bool] | None = None
    place: Callable[[Any], str] | None = None

    def apply(self, spec: types.ServiceSpec, added: Sequence[str], removed: Sequence[str]) -> Iterable[str]:
        """Add and remove elements in the spec. Return the removals that matched nothing."""
        if not added and not removed:
            return ()
        if self.change is not None:
            self.change(spec, added, removed)
            return ()
        *outer, last = self.path.split(".")
        message: Any = getattr(spec, outer[0]) if outer else spec
        before, new = list(getattr(message, last)), self.parse(added)
        kept = [each for each in before if not any(self._matches(each, text) for text in removed)]
        message.ClearField(last)
        getattr(message, last).extend(self._merge(kept, new))
        return [text for text in removed if not any(self._matches(each, text) for each in before)]

    def _matches(self, element: Any, text: str) -> bool:
        return self.is_named(element, text) if self.is_named is not None else self.key(element) == text

    def _merge(self, kept: Sequence[Any], new: Sequence[Any]) -> list[Any]:
        """Merge in new elements. Replacements keep their position, because reordering restarts tasks."""
        place = self.place or self.key
        by_place = {place(each): each for each in new}
        before = set(map(place, kept))
        merged: list[Any] = []
        for each in kept:
            if (now := by_place.get(place(each), each)) not in merged:
                merged.append(now)
        return [*merged, *(each for each in new if place(each) not in before)]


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
        parse_count,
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
    Setting(
        "--replicas", "replicas", "N", "Number of tasks; for a job, the number of completions.", parse_count
    ),
    Setting(
        "--max-concurrent",
        "max_concurrent",
        "N",
        "Number of job tasks to run concurrently; 0 for all.",
        parse_count,
    ),
    Setting(
        "--replicas-max-per-node",
        "max_replicas_per_node",
        "N",
        "Maximum number of tasks per node; 0 for unlimited.",
        parse_count,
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
    Setting(
        "--limit-pids", "limits.pids", "N", "Limit the number of processes; 0 for unlimited.", parse_count
    ),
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
        parse_count,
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
        parse_count,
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
    Setting(
        "--endpoint-locality",
        "endpoint.prefer_local",
        "",
        "Balance over all tasks, or over those on the client's node if it has any.  [default: any]",
        choices={"any": False, "prefer-node": True},
    ),
    Setting(
        "--egress-policy",
        "egress_policy",
        "",
        "Ignore, record or drop connections to the outside that no rule allows.  "
        "[default: enforce with --allow-to, else off]",
        choices={each.value: each.value for each in policy.Mode},
    ),
)


def _all(parse: Callable[[str], Any]) -> Callable[[Sequence[str]], Sequence[Any]]:
    return lambda texts: [parse(text) for text in texts]


_SECRETS: Final = "/run/secrets"


def _target(folder: str, file: types.FileReference) -> str:
    """Return the path of a secret or config inside a task."""
    return posixpath.join(folder, file.target or file.name)


def _is_rule_named(rule: types.AllowRule, text: str) -> bool:
    """Report whether `text` is this policy rule, or its source alone."""
    named = policy.format_rule(policy.parse_rule(text)).lower()
    return named in (rule.source.lower(), policy.format_rule(rule).lower())


def _is_egress_rule_named(rule: types.EgressRule, text: str) -> bool:
    """Report whether `text` is this egress rule, or its destination alone."""
    return egress_policy.parse_rule(text) in (rule, types.EgressRule(destination=rule.destination))


def _reserve_generic(spec: types.ServiceSpec, added: Sequence[str], removed: Sequence[str]) -> None:
    for text in removed:
        kind = text.partition("=")[0]
        if kind not in spec.reservations.generic:
            raise InvalidArgument(
                f"service {spec.name} reserves no generic resource {kind}",
                hint="Run `swarmnet service inspect` to see its reservations.",
            )
        del spec.reservations.generic[kind]
    spec.reservations.generic.update(parse_wanted(added))


COLLECTIONS: Final[Sequence[Collection]] = (
    Collection("network", "networks", "NETWORK",
               "Attach to a network: NETWORK or name=NETWORK,alias=NAME,ip=IP,ip6=IP.",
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
    Collection("allow-from", "allow_from", "SOURCE[:PORTS]",
               "Allow connections on networks with a policy, e.g. api:5432, 'shop_*' or '*:53/udp'.",
               policy.parse_rules, policy.format_rule, is_named=_is_rule_named),
    Collection("allow-to", "allow_to", "DESTINATION[:PORTS]",
               "Allow connections to the outside and deny all others, e.g. example.com:443 or 10.0.0.0/8.",
               egress_policy.parse_rules, egress_policy.format_rule, is_named=_is_egress_rule_named),
    Collection("publish", "endpoint.ports", "PORT",
               "Publish [ADDRESS:]8080:80[/udp], or published=8080,target=80 with any of mode=host, "
               "host-ip=CIDR, from=CIDR (repeatable) and client-address=keep.",
               list, str, "-p", change_ports),
)  # fmt: skip


_NAMES: Final = {"network": names.networks, "secret": names.secrets, "config": names.configs}
SWITCHES: Final = {
    "read-only": "Mount the root file system read-only.",
    "init": "Run an init as PID 1, or the command itself.",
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
    return option.path.partition(".")[0] in RUN_SPEC_FIELDS


def run_options(command: F) -> F:
    """Add the options of `run`: the per-task options of `service create`, with `docker run` aliases."""
    command = _collections([each for each in COLLECTIONS if _applies_to_run(each)], command, _RUN_ALIASES)
    return _shared_options(command, [each for each in SETTINGS if _applies_to_run(each)], _RUN_ALIASES)


def create_options(command: F) -> F:
    """Add the options of `service create`."""
    return _service_options(_shared_options(_collections(COLLECTIONS, command)))


def _collections(
    collections: Sequence[Collection], command: F, aliases: Mapping[str, Sequence[str]] = _NO_ALIASES
) -> F:
    for option in reversed(collections):
        flag = f"--{option.name}"
        flags = (*filter(None, (option.short,)), flag, *aliases.get(flag, ()))
        command = click.option(*flags, parameter_name(option.name), multiple=True, metavar=option.metavar,
                               help=option.help, shell_complete=_NAMES.get(option.name))(command)  # fmt: skip
    return command


def update_options(command: F) -> F:
    """Add the options of `service update`."""
    for option in reversed(COLLECTIONS):
        for end in ("rm", "add"):
            metavar = option.metavar if end == "add" else option.metavar.partition("[")[0]
            help_ = option.help if end == "add" else "Remove an entry by name or target."
            flag = f"--{option.name}-{end}"
            name = parameter_name(option.name, end)
            command = click.option(flag, name, multiple=True, metavar=metavar,
                                   help=help_, shell_complete=_NAMES.get(option.name))(command)  # fmt: skip
    settings = [each._replace(help=each.help.partition("  [default")[0]) for each in SETTINGS]
    return _service_options(_shared_options(command, settings))  # no defaults: omitted settings are kept


def _service_options(command: F) -> F:
    """Add the options that `run` lacks, because it has no slot and prints its command's output directly."""
    command = click.option(
        "--stateful/--no-stateful",
        default=None,
        help="Never run a replica twice or without its data. Needed only for several replicas or shared "
        "storage: a single replica that writes to a local volume is stateful by default. With "
        "--stateful=false, it may start without its data. `service update --label-rm swarmnet.stateful` "
        "restores the default.",
    )(command)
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


def parameter_name(name: str, end: str = "") -> str:
    return f"{name.replace('-', '_')}_{end or 'all'}"


def apply_settings(spec: types.ServiceSpec, given: Mapping[str, Any]) -> None:
    """Apply the single-valued options in `given` to the spec, leaving other fields unchanged."""
    checked = any(given.get(each.name) is not None for each in SETTINGS if each.name.startswith("health_"))
    if checked and spec.health.test == [NO_CHECK]:
        del spec.health.test[:]  # a --health-* option re-enables the check
    for setting in SETTINGS:
        if given.get(setting.name) is not None:
            setting.apply(spec, given[setting.name])
    if is_job(spec) and given.get("restart_condition") == "any":
        raise endless_job_error()
    if given.get("log_driver") is not None:
        spec.log_driver.ClearField("options")  # they belong to the previous driver
    spec.log_driver.options.update(parse_pairs(given.get("log_opt", ()), "--log-opt"))
    if given["no_healthcheck"]:
        if checked:
            raise InvalidArgument(
                "--no-healthcheck conflicts with --health-* options", hint="Use one or the other."
            )
        spec.health.CopyFrom(types.HealthCheck(test=[NO_CHECK]))
    for flag in (*SWITCHES, "tty", "stateful"):
        name = flag.replace("-", "_")
        if given.get(name) is not None:
            setattr(spec, name, given[name])
    if given["init"] is not None:
        spec.no_init = not spec.init
    _move(given["cap_drop"], spec.cap_add, spec.cap_drop)
    dropped = set() if ALL in spec.cap_drop else set(spec.cap_drop)
    _move(given["cap_add"], spec.cap_drop, spec.cap_add)
    for name in ROOT_ONLY_IF_RESTORED & dropped - set(spec.cap_drop):
        spec.cap_add.remove(name)  # it is a default again, and listing it would give it to any user


def _move(capabilities: Iterable[str], out: MutableSequence[str], into: MutableSequence[str]) -> None:
    """Move capabilities from the add list to the drop list, or the reverse."""
    for text in capabilities:
        name = capability_name(text) or text
        if name in out:
            out.remove(name)
            if name == ALL:
                continue  # cancelling ALL restores the default set
        if name not in into:
            into.append(name)


def apply_collections(spec: types.ServiceSpec, given: Mapping[str, Any]) -> list[str]:
    """Apply the repeatable options in `given` to the spec. Return a warning for each unmatched removal."""
    missing, had_egress_rules = [], bool(spec.allow_to)
    for option in COLLECTIONS:
        added = given.get(parameter_name(option.name)) or given.get(parameter_name(option.name, "add")) or ()
        gone = option.apply(spec, added, given.get(parameter_name(option.name, "rm")) or ())
        missing += [
            f"--{option.name}-rm {text}: service {spec.name} has none{_wider_rule(spec, option.name, text)}"
            for text in gone
        ]
        if option.name == "network":
            _edit_network_options(spec, added, given.get(parameter_name(option.name, "rm")) or ())
    if had_egress_rules and not spec.allow_to and not spec.egress_policy:
        spec.egress_policy = policy.Mode.ENFORCE.value  # without rules, the default would allow everything
    return missing


def _wider_rule(spec: types.ServiceSpec, option: str, text: str) -> str:
    """Return a clause that names a rule which covers the rule `text`, or ""."""
    if option == "allow-to":
        wanted = egress_policy.parse_rule(text)
        for each in spec.allow_to:
            if policy.covers_ports(each, wanted) and egress_policy.selects(each, wanted.destination):
                return f", but its rule {egress_policy.format_rule(each)} covers it"
    elif option == "allow-from":
        removed = policy.parse_rule(text)
        for rule in policy.rules_on(spec.allow_from, removed.network):
            if not policy.covers_ports(rule, removed):
                continue
            if policy.selects(rule, removed.source):
                return f", but its rule {policy.format_rule(rule)} covers it"
            if (stack := policy.source_stack(rule.source)) and removed.source.startswith(f"{stack}_"):
                return f", but its rule {policy.format_rule(rule)} covers all services of stack {stack}"
    return ""


def _edit_network_options(spec: types.ServiceSpec, added: Sequence[str], removed: Sequence[str]) -> None:
    """Drop the aliases and fixed addresses of the removed networks, and set those of the added ones."""
    options = list(map(parse_network, added))
    replaced = {*removed, *(each.network for each in options if each.addresses)}
    aliases = [each for each in spec.aliases if each.network not in removed]
    addresses = [each for each in spec.addresses if each.network not in replaced]
    del spec.aliases[:], spec.addresses[:]
    spec.aliases.extend(aliases)
    spec.addresses.extend(addresses)
    for option in options:
        if option.names:
            spec.aliases.add(network=option.network, names=option.names)
        for address in option.addresses.values():
            spec.addresses.add(network=option.network, address=address)


def apply_labels(spec: types.ServiceSpec, added: Iterable[str], removed: Iterable[str] = ()) -> list[str]:
    """Add and remove the spec's labels. Return a warning for each removed label that did not exist."""
    gone = [f"--label-rm {key}: service {spec.name} has none" for key in removed if key not in spec.labels]
    for key in removed:
        spec.labels.pop(key, None)
    spec.labels.update(parse_pairs(added, "--label"))
    return gone
