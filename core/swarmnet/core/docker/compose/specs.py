"""Conversion of a stack file's services to the specs that the docker CLI would send for them.

Matching the docker CLI, down to the order of lists, lets either tool update a stack that the other deployed
without replacing its tasks.
"""

import re
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from typing import Any, Final

from swarmnet.core.docker.compose.context import Budget
from swarmnet.core.docker.compose.security_options import forbids_new_privileges
from swarmnet.core.docker.objects import Document
from swarmnet.core.docker.option_labels import HOST_IP
from swarmnet.core.errors import InvalidArgument
from swarmnet.core.ids import STACK_IMAGE_LABEL, STACK_LABEL
from swarmnet.core.orchestrator.modes import MODES
from swarmnet.core.text.quantities import duration_ns, size_bytes

NAMESPACE: Final = STACK_LABEL
_ALL_ADDRESSES: Final = (None, "0.0.0.0", "::")  # noqa: S104
_FILE_MODE: Final = 0o444


@dataclass(frozen=True)
class Scope:
    """A stack's namespace: the swarm-wide names and IDs of the objects that its files define."""

    stack: str
    names: Mapping[str, Mapping[str, str]]
    """Swarm-wide names, by top-level section and key."""
    ids: Mapping[str, str] = field(default_factory=dict)
    """IDs, by `secrets/NAME` and `configs/NAME`."""
    volumes: Mapping[str, Document] = field(default_factory=dict)
    """The VolumeOptions of the stack's own volumes, by key."""
    budget: Budget = field(default_factory=Budget)

    def named(self, kind: str, key: str, path: str) -> str:
        """Return the swarm-wide name of an object. Raise InvalidArgument if the stack does not define it."""
        if key not in self.names[kind]:
            raise InvalidArgument(
                f"{path}.{kind}: undefined {kind.removesuffix('s')} {key!r}",
                hint=f"Define it in the top-level `{kind}` section.",
            )
        self.budget.charge(path, characters=len(self.names[kind][key]))
        return self.names[kind][key]

    def labels_of(self, definition: Document) -> dict[str, str]:
        return dict(sorted({**definition.get("labels", {}), NAMESPACE: self.stack}.items()))


def service_spec(name: str, service: Document, scope: Scope) -> Document:
    """Convert a service in the long syntax to a Docker API ServiceSpec, or raise InvalidArgument."""
    path, deploy = f"services.{name}", service.get("deploy", {})
    if not service.get("image"):
        raise InvalidArgument(f"{path} has no image", hint="Set `image`. Stacks do not build images.")
    if service["image"].endswith((":", "@")):
        raise InvalidArgument(f"{path}.image has an empty tag", hint="Check that its variables are set.")
    template: Document = {
        "ContainerSpec": _container(service, path, scope),
        "Resources": {key.title(): _resources(each) for key, each in deploy.get("resources", {}).items()},
        "Placement": _placement(deploy.get("placement", {})),
        "Networks": _networks(name, service, path, scope),
        "ForceUpdate": 0,
    }
    if restart := _restart(service, path):
        template["RestartPolicy"] = restart
    if logging := service.get("logging"):
        template["LogDriver"] = {"Name": logging.get("driver", ""), "Options": logging.get("options", {})}
    document: Document = {
        "Name": f"{scope.stack}_{name}",
        "Labels": dict(
            sorted(
                (scope.labels_of(deploy) | {STACK_IMAGE_LABEL: service["image"]} | _host_ips(service)).items()
            )
        ),
        "TaskTemplate": template,
        "Mode": _mode(deploy, f"{path}.deploy"),
        "EndpointSpec": _compact(Mode=deploy.get("endpoint_mode", "").lower(), Ports=_ports(service)),
    }
    for key, into in (("update_config", "UpdateConfig"), ("rollback_config", "RollbackConfig")):
        if key in deploy:
            document[into] = _update_policy(deploy[key])
    return document


def networks_of(service: Document) -> dict[str, Document | None]:
    return service.get("networks") or {"default": None}


def _compact(**fields: Any) -> Document:
    """Return the fields that are not empty, zero or false."""
    return {name: value for name, value in fields.items() if value}


def _present(section: Document, *keys: str) -> Document:
    """Return the section's entries for `keys`, renamed to the Docker API's CamelCase. Skip missing keys."""
    return {key.title().replace("_", ""): section[key] for key in keys if key in section}


def _durations(section: Document, *keys: str) -> Document:
    return {name: duration_ns(each) for name, each in _present(section, *keys).items()}


def _container(service: Document, path: str, scope: Scope) -> Document:
    added = _capabilities(service.get("cap_add", ()))
    variables = service.get("environment", {}).items()
    container = _compact(
        Image=_tagged(service["image"]),
        Labels=scope.labels_of(service),
        Command=service.get("entrypoint"),
        Args=service.get("command"),
        Hostname=service.get("hostname"),
        Env=sorted(name if value is None else f"{name}={value}" for name, value in variables),
        Dir=service.get("working_dir"),
        User=service.get("user"),
        StopSignal=service.get("stop_signal"),
        TTY=service.get("tty"),
        OpenStdin=service.get("stdin_open"),
        ReadOnly=service.get("read_only"),
        Isolation=service.get("isolation"),
        Privileges=_compact(
            CredentialSpec=service.get("credential_spec"), NoNewPrivileges=forbids_new_privileges(service)
        ),
        Mounts=[_mount(each, path, scope) for each in service.get("volumes", ())],
        Hosts=[" ".join(reversed(each.split(":", 1))) for each in service.get("extra_hosts", ())],
        DNSConfig=_compact(Nameservers=service.get("dns"), Search=service.get("dns_search")),
        Secrets=_files(service, "secrets", path, scope),
        Configs=_files(service, "configs", path, scope),
        Sysctls=dict(sorted(service.get("sysctls", {}).items())),
        CapabilityAdd=added,
        CapabilityDrop=sorted(set(_capabilities(service.get("cap_drop", ()))) - set(added)),
        Ulimits=[_ulimit(name, each, path) for name, each in sorted(service.get("ulimits", {}).items())],
        OomScoreAdj=service.get("oom_score_adj"),
    )
    if "healthcheck" in service:
        container["Healthcheck"] = _health(service["healthcheck"])
    return container | _present(service, "init") | _durations(service, "stop_grace_period")


def _tagged(image: str) -> str:
    """Return the short image name, with `:latest` added if it has no tag or digest."""
    image = re.sub(r"^((index\.)?docker\.io/)?(library/(?!.*/))?", "", image)
    is_id = re.fullmatch(r"[0-9a-f]{64}", image)
    return image if is_id or "@" in image or ":" in image.rpartition("/")[2] else f"{image}:latest"


def _capabilities(names: Iterable[str]) -> list[str]:
    """Return the capability names sorted, in upper case and with the CAP_ prefix, or just ["ALL"]."""
    upper = {each.strip().upper().removeprefix("CAP_") for each in names}
    return ["ALL"] if "ALL" in upper else sorted(f"CAP_{each}" for each in upper)


def _ulimit(name: str, limit: int | Document, path: str) -> Document:
    if isinstance(limit, dict) and (missing := {"soft", "hard"} - limit.keys()):
        raise InvalidArgument(f"{path}.ulimits.{name} has no {min(missing)}", hint="Set `soft` and `hard`.")
    soft, hard = (limit["soft"], limit["hard"]) if isinstance(limit, dict) else (limit, limit)
    return {"Name": name, "Soft": soft, "Hard": hard}


def _health(check: Document) -> Document:
    if check.get("disable"):
        return {"Test": ["NONE"]}
    times = _durations(check, "interval", "timeout", "start_period", "start_interval")
    return _compact(**_present(check, "test", "retries"), **times)


def _files(service: Document, kind: str, path: str, scope: Scope) -> list[Document]:
    """Return the Docker API entries that mount a service's "secrets" or "configs" as files."""
    what = kind.removesuffix("s").capitalize()
    references: list[Document] = []
    for each in service.get(kind, ()):
        name = scope.named(kind, each["source"], path)
        file = {
            "Name": each.get("target") or each["source"],
            "UID": each.get("uid") or "0",
            "GID": each.get("gid") or "0",
            "Mode": each.get("mode", _FILE_MODE),
        }
        references.append(
            {"File": file, f"{what}ID": scope.ids.get(f"{kind}/{name}", ""), f"{what}Name": name}
        )
    return sorted(references, key=lambda each: str(each[f"{what}Name"]))


def _mount(mount: Document, path: str, scope: Scope) -> Document:
    source, tmpfs_size = mount.get("source"), mount.get("tmpfs", {}).get("size")
    volume = mount.get("volume", {})
    options = _compact(NoCopy=volume.get("nocopy"), Subpath=volume.get("subpath"))
    if mount["type"] == "volume" and source:
        options |= scope.volumes.get(source, {})
        scope.budget.charge(path, characters=len(str(options)))
        source = scope.named("volumes", source, path)
    return _compact(
        Type=mount["type"],
        Source=source,
        Target=mount["target"],
        ReadOnly=mount.get("read_only"),
        Consistency=mount.get("consistency"),
        TmpfsOptions=tmpfs_size and {"SizeBytes": size_bytes(tmpfs_size)},
        BindOptions=_present(mount.get("bind", {}), "propagation"),
        VolumeOptions=options,
    )


def _networks(name: str, service: Document, path: str, scope: Scope) -> list[Document]:
    """Return a service's network attachments, each with the service's short name added as an alias."""
    networks = [
        {"Target": scope.named("networks", key, path), "Aliases": [*(options or {}).get("aliases", ()), name]}
        for key, options in networks_of(service).items()
    ]
    return sorted(networks, key=lambda each: str(each["Target"]))


def _resources(amounts: Document) -> Document:
    return _compact(
        NanoCPUs=round(float(amounts.get("cpus") or 0) * 1e9),
        MemoryBytes=size_bytes(amounts.get("memory", "0")),
        Pids=amounts.get("pids"),
        GenericResources=[
            {"DiscreteResourceSpec": _present(each["discrete_resource_spec"], "kind", "value")}
            for each in amounts.get("generic_resources", ())
        ],
    )


def _placement(placement: Document) -> Document:
    return _compact(
        Constraints=placement.get("constraints"),
        Preferences=[
            {"Spread": {"SpreadDescriptor": each["spread"]}} for each in placement.get("preferences", ())
        ],
        MaxReplicas=placement.get("max_replicas_per_node"),
    )


def _restart(service: Document, path: str) -> Document:
    """Build the RestartPolicy from `deploy.restart_policy`, or else from `restart`."""
    if (policy := service.get("deploy", {}).get("restart_policy")) is not None:
        return (
            {"Condition": ""}
            | _present(policy, "condition", "max_attempts")
            | _durations(policy, "delay", "window")
        )
    restart = service.get("restart") or "no"
    if not (match := re.fullmatch(r"(no|always|unless-stopped|on-failure)(?::([0-9]{0,9}))?", restart)):
        raise InvalidArgument(
            f"{path}.restart: unknown restart policy {restart!r}",
            hint="Use no, always, unless-stopped or on-failure[:ATTEMPTS].",
        )
    if match[1] == "on-failure":
        return _compact(Condition=match[1], MaxAttempts=int(match[2] or 0))
    return {} if match[1] == "no" else {"Condition": "any"}


def _mode(deploy: Document, path: str) -> Document:
    mode, count = deploy.get("mode") or "replicated", deploy.get("replicas")
    if mode not in MODES:
        raise InvalidArgument(f"{path}: unknown mode {mode!r}", hint=f"Use {', '.join(MODES)}.")
    if mode in ("global", "global-job"):
        if count is not None:
            raise InvalidArgument(f"{path}: replicas can only be used with replicated or replicated-job mode")
        return {"Global": {}} if mode == "global" else {"GlobalJob": {}}
    if mode == "replicated-job":
        return {"ReplicatedJob": {} if count is None else {"MaxConcurrent": count, "TotalCompletions": count}}
    return {"Replicated": _present(deploy, "replicas")}


def _update_policy(policy: Document) -> Document:
    return (
        {"Parallelism": 1, "MaxFailureRatio": 0, "Order": ""}
        | _present(policy, "parallelism", "failure_action", "max_failure_ratio", "order")
        | _compact(**_durations(policy, "delay", "monitor"))
    )


def _host_ips(service: Document) -> dict[str, str]:
    """Return the label that carries the ports' host addresses, for which the Docker API has no field."""
    entries = [
        f"{each['published'] or ':' + str(each['target'])}/{each.get('protocol') or 'tcp'}={each['host_ip']}"
        for each in service.get("ports", ())
        if each.get("host_ip") not in _ALL_ADDRESSES
    ]
    given = service.get("deploy", {}).get("labels", {}).get(HOST_IP)
    return {HOST_IP: ", ".join([given, *entries] if given else entries)} if entries and given != "" else {}


def _ports(service: Document) -> list[Document]:
    return [
        _compact(
            Protocol=port.get("protocol"),
            TargetPort=port["target"],
            PublishedPort=port["published"],
            PublishMode=port.get("mode"),
        )
        for port in sorted(service.get("ports", ()), key=lambda each: int(each["published"]))
    ]
