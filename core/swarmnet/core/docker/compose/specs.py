"""Conversion of a stack file's services to the specs that the docker CLI would send for them.

Matching the docker CLI lets either tool update a stack that the other deployed.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, Final

from swarmnet.core.docker.compose.services import Service
from swarmnet.core.docker.compose.values import (
    Section,
    duration,
    flag,
    labels,
    number,
    ratio,
    size,
    text,
    texts,
)
from swarmnet.core.docker.objects import Document
from swarmnet.core.errors import InvalidArgument
from swarmnet.core.orchestrator.image_names import familiar
from swarmnet.core.orchestrator.modes import MODES

NAMESPACE: Final = "com.docker.stack.namespace"
IMAGE: Final = "com.docker.stack.image"
_FILE_MODE: Final = 0o444
_RESTARTS: Final = {"always": "any", "unless-stopped": "any", "on-failure": "on-failure"}


class Scope:
    """A stack's namespace: maps names in the stack file to swarm object names and secret or config IDs."""

    def __init__(self, stack: str, names: Mapping[str, Mapping[str, str]], ids: Mapping[str, str]) -> None:
        self.stack = stack
        self._names = names
        self._ids = ids

    def named(self, kind: str, name: str, path: str) -> str:
        """Return the swarm-wide name of an object in the stack file. Raise InvalidArgument if it is
        undefined.

        `kind` is "networks", "volumes", "secrets" or "configs".
        """
        if name not in self._names[kind]:
            raise InvalidArgument(
                f"{path}: undefined {kind.removesuffix('s')} {name!r}",
                hint=f"Define it in the top-level `{kind}` section.",
            )
        return self._names[kind][name]

    def id_of(self, kind: str, name: str) -> str:
        return self._ids.get(f"{kind}/{name}", "")

    def labelled(self, given: Mapping[str, str]) -> dict[str, str]:
        return dict(sorted({**given, NAMESPACE: self.stack}.items()))


def service_spec(name: str, service: Service, scope: Scope, volumes: Mapping[str, Document]) -> Document:
    """Convert a stack file's service to a Docker API ServiceSpec. Raise InvalidArgument for invalid values.

    `volumes` maps each volume in the file to its VolumeOptions.
    """
    path = f"services.{name}"
    if not service.get("image"):
        raise InvalidArgument(f"{path} has no image", hint="Set `image`. Stacks do not build images.")
    deploy = Section(service.get("deploy"), f"{path}.deploy")
    service_labels = labels(deploy.take("labels"), deploy.where("labels")) | {IMAGE: service["image"]}
    template: Document = {
        "ContainerSpec": _container(service, path, scope, volumes),
        "Resources": _resources(deploy.section("resources")),
        "Placement": _placement(deploy.section("placement")),
        "Networks": _networks(name, service, path, scope),
        "ForceUpdate": 0,
    }
    if restart := _restart(service, deploy):
        template["RestartPolicy"] = restart
    if logging := service.get("logging"):
        options = labels(logging.get("options"), f"{path}.logging.options")
        template["LogDriver"] = {"Name": text(logging.get("driver"), path), "Options": options}
    document: Document = {
        "Name": f"{scope.stack}_{name}",
        "Labels": scope.labelled(service_labels),
        "TaskTemplate": template,
        "Mode": _mode(deploy),
        "EndpointSpec": _endpoint(service, deploy),
    }
    for key, into in (("update_config", "UpdateConfig"), ("rollback_config", "RollbackConfig")):
        if key in deploy:
            document[into] = _policy(deploy.section(key))
    deploy.end()
    return document


def _container(service: Service, path: str, scope: Scope, volumes: Mapping[str, Document]) -> Document:
    """Build the Docker API ContainerSpec, omitting unset fields as the docker CLI does."""
    stop = service.get("stop_grace_period")
    dns = {"Nameservers": service.get("dns"), "Search": service.get("dns_search")}
    container = {
        "Image": _tagged(service["image"]),
        "Labels": scope.labelled(service.get("labels", {})),
        "Command": service.get("entrypoint"),
        "Args": service.get("command"),
        "Hostname": service.get("hostname"),
        "Env": sorted(
            name if value is None else f"{name}={value}"
            for name, value in service.get("environment", {}).items()
        ),
        "Dir": service.get("working_dir"),
        "User": service.get("user"),
        "Init": service.get("init"),
        "StopSignal": service.get("stop_signal"),
        "StopGracePeriod": duration(stop, f"{path}.stop_grace_period") if stop is not None else None,
        "TTY": service.get("tty"),
        "OpenStdin": service.get("stdin_open"),
        "ReadOnly": service.get("read_only"),
        "Isolation": service.get("isolation"),
        "Privileges": {"CredentialSpec": service["credential_spec"]}
        if service.get("credential_spec")
        else None,
        "Mounts": [_mount(each, path, scope, volumes) for each in service.get("volumes", ())],
        "Hosts": [" ".join(reversed(each.split(":", 1))) for each in service.get("extra_hosts", ())],
        "DNSConfig": {name: value for name, value in dns.items() if value},
        "Secrets": _files(service, "secrets", path, scope),
        "Configs": _files(service, "configs", path, scope),
        "Sysctls": service.get("sysctls"),
        "CapabilityAdd": _capabilities(service.get("cap_add", ())),
        "CapabilityDrop": _capabilities(service.get("cap_drop", ())),
        "Ulimits": _ulimits(service.get("ulimits", {}), f"{path}.ulimits"),
        "Healthcheck": _health(Section(service["healthcheck"], f"{path}.healthcheck"))
        if service.get("healthcheck")
        else None,
    }
    return {
        name: value for name, value in container.items() if value or (name == "Init" and value is not None)
    }


def _tagged(image: str) -> str:
    """Return the short image name, with `:latest` added if it has no tag or digest."""
    image = familiar(image)
    return image if "@" in image or ":" in image.rpartition("/")[2] else f"{image}:latest"


def _capabilities(names: Any) -> list[str]:
    """Return the capability names sorted, in upper case and with the CAP_ prefix, or just ["ALL"]."""
    upper = {each.upper().removeprefix("CAP_") for each in names}
    return ["ALL"] if "ALL" in upper else sorted(f"CAP_{each}" for each in upper)


def _ulimits(given: Document, path: str) -> list[Document]:
    limits = []
    for name, value in sorted(given.items()):
        one = not isinstance(value, dict)
        soft, hard = (value, value) if one else (value.get("soft"), value.get("hard"))
        limits.append(
            {"Name": name, "Soft": number(soft, f"{path}.{name}"), "Hard": number(hard, f"{path}.{name}")}
        )
    return limits


def _health(check: Section) -> Document:
    if "disable" in check and flag(check.take("disable"), check.where("disable")):
        return {"Test": ["NONE"]}
    test = check.take("test")
    health: Document = {
        "Test": ["CMD-SHELL", test] if isinstance(test, str) else texts(test, check.where("test"))
    }
    for name, key in (
        ("interval", "Interval"),
        ("timeout", "Timeout"),
        ("start_period", "StartPeriod"),
        ("start_interval", "StartInterval"),
    ):
        if name in check:
            health[key] = duration(check.take(name), check.where(name))
    if "retries" in check:
        health["Retries"] = number(check.take("retries"), check.where("retries"))
    check.end()
    return {name: value for name, value in health.items() if value}


def _files(service: Service, kind: str, path: str, scope: Scope) -> list[Document]:
    """Return a service's secret or config references, sorted by name as the docker CLI sorts them.

    A different order would count as a spec change and replace the tasks.
    """
    found = [_file(each, kind, path, scope) for each in service.get(kind, ())]
    return sorted(found, key=lambda each: str(each[f"{kind.removesuffix('s').capitalize()}Name"]))


def _file(value: Document, kind: str, path: str, scope: Scope) -> Document:
    """Build a Docker API reference to a secret or config. `kind` is "secrets" or "configs"."""
    section, what = Section(value, f"{path}.{kind}"), kind.removesuffix("s").capitalize()
    source = text(section.take("source"), path)
    name = scope.named(kind, source, f"{path}.{kind}")
    mode = section.take("mode")
    file = {
        "Name": text(section.take("target"), path) or source,
        "UID": text(section.take("uid"), path) or "0",
        "GID": text(section.take("gid"), path) or "0",
        "Mode": _FILE_MODE if mode is None else number(mode, f"{path}.{kind}.mode"),
    }
    section.end()
    return {"File": file, f"{what}ID": scope.id_of(kind, name), f"{what}Name": name}


def _mount(value: Document, path: str, scope: Scope, volumes: Mapping[str, Document]) -> Document:
    section = Section(value, f"{path}.volumes")
    kind, source = text(section.take("type"), path) or "volume", text(section.take("source"), path)
    mount: Document = {"Type": kind, "Source": source, "Target": text(section.take("target"), path)}
    if "read_only" in section:
        mount["ReadOnly"] = flag(section.take("read_only"), section.where("read_only"))
    tmpfs, bind, volume = (section.section(name) for name in ("tmpfs", "bind", "volume"))
    if "size" in tmpfs:
        mount["TmpfsOptions"] = {"SizeBytes": size(tmpfs.take("size"), tmpfs.where("size"))}
    if "propagation" in bind:
        mount["BindOptions"] = {"Propagation": text(bind.take("propagation"), bind.path)}
    options: Document = {}
    if "nocopy" in volume and flag(volume.take("nocopy"), volume.where("nocopy")):
        options["NoCopy"] = True
    if kind == "volume" and source:
        mount["Source"] = scope.named("volumes", source, f"{path}.volumes")
        options |= volumes[source]
    if options:
        mount["VolumeOptions"] = options
    for each in (tmpfs, bind, volume, section):
        each.end()
    return {name: each for name, each in mount.items() if each}


def _networks(name: str, service: Service, path: str, scope: Scope) -> list[Document]:
    """Return a service's network attachments, each with the service's short name added as an alias."""
    networks = []
    for network, options in (service.get("networks") or {"default": {}}).items():
        target = scope.named("networks", network, f"{path}.networks")
        networks.append({"Target": target, "Aliases": [*options.get("aliases", ()), name]})
    return sorted(networks, key=lambda each: str(each["Target"]))


def _resources(section: Section) -> Document:
    resources = {}
    for name, into in (("limits", "Limits"), ("reservations", "Reservations")):
        if name in section:
            amounts = section.section(name)
            document: Document = {}
            if "cpus" in amounts:
                document["NanoCPUs"] = round(ratio(amounts.take("cpus"), amounts.where("cpus")) * 1e9)
            if "memory" in amounts:
                document["MemoryBytes"] = size(amounts.take("memory"), amounts.where("memory"))
            if generic := amounts.sections("generic_resources"):
                document["GenericResources"] = [_generic(resource) for resource in generic]
            if "pids" in amounts:
                document["Pids"] = number(amounts.take("pids"), amounts.where("pids"))
            amounts.end()
            resources[into] = document
    section.end()
    return resources


def _generic(resource: Section) -> Document:
    discrete = resource.section("discrete_resource_spec")
    spec = {
        "Kind": text(discrete.take("kind"), discrete.where("kind")),
        "Value": number(discrete.take("value"), discrete.where("value")),
    }
    discrete.end()
    resource.end()
    return {"DiscreteResourceSpec": spec}


def _placement(section: Section) -> Document:
    preferences = section.sections("preferences")
    spread = [text(each.take("spread"), each.where("spread")) for each in preferences]
    for each in preferences:
        each.end()
    placement = {
        "Constraints": texts(section.take("constraints"), section.where("constraints")),
        "Preferences": [{"Spread": {"SpreadDescriptor": each}} for each in spread],
        "MaxReplicas": number(
            section.take("max_replicas_per_node") or 0, section.where("max_replicas_per_node")
        ),
    }
    section.end()
    return {name: value for name, value in placement.items() if value}


def _restart(service: Service, deploy: Section) -> Document:
    """Build the RestartPolicy from `deploy.restart_policy`, or from the supported values of `restart`."""
    if "restart_policy" not in deploy:
        kind, _, attempts = text(service.get("restart"), "restart").partition(":")
        document: Document = {"Condition": _RESTARTS[kind]} if kind in _RESTARTS else {}
        return document | ({"MaxAttempts": number(attempts, "restart")} if attempts else {})
    policy = deploy.section("restart_policy")
    document = {"Condition": text(policy.take("condition"), policy.path)}
    for name, into in (("delay", "Delay"), ("window", "Window")):
        if name in policy:
            document[into] = duration(policy.take(name), policy.where(name))
    if "max_attempts" in policy:
        document["MaxAttempts"] = number(policy.take("max_attempts"), policy.where("max_attempts"))
    policy.end()
    return document


def _mode(deploy: Section) -> Document:
    mode, replicas = text(deploy.take("mode"), deploy.where("mode")), deploy.take("replicas")
    if mode in ("global", "global-job"):
        if replicas is not None:
            raise InvalidArgument(
                f"{deploy.path}: replicas can only be used with replicated or replicated-job mode"
            )
        return {"Global": {}} if mode == "global" else {"GlobalJob": {}}
    if mode not in ("", "replicated", "replicated-job"):
        raise InvalidArgument(f"{deploy.path}: unknown mode {mode!r}", hint=f"Use {', '.join(MODES)}.")
    count = None if replicas is None else number(replicas, deploy.where("replicas"))
    if mode == "replicated-job":
        return {"ReplicatedJob": {} if count is None else {"MaxConcurrent": count, "TotalCompletions": count}}
    return {"Replicated": {} if count is None else {"Replicas": count}}


def _policy(section: Section) -> Document:
    document: Document = {"Parallelism": 1}
    if "parallelism" in section:
        document["Parallelism"] = number(section.take("parallelism"), section.where("parallelism"))
    for name, into in (("delay", "Delay"), ("monitor", "Monitor")):
        if name in section:
            document[into] = duration(section.take(name), section.where(name))
    if "failure_action" in section:
        document["FailureAction"] = text(section.take("failure_action"), section.path)
    document["MaxFailureRatio"] = ratio(
        section.take("max_failure_ratio") or 0, section.where("max_failure_ratio")
    )
    document["Order"] = text(section.take("order"), section.path)
    section.end()
    return document


def _endpoint(service: Service, deploy: Section) -> Document:
    ports = [
        {
            "Protocol": port["protocol"],
            "TargetPort": port["target"],
            "PublishedPort": port["published"],
            "PublishMode": port["mode"],
        }
        for port in sorted(service.get("ports", ()), key=lambda each: int(each["published"]))
    ]
    mode = text(deploy.take("endpoint_mode"), deploy.where("endpoint_mode"))
    compact = [{name: value for name, value in port.items() if value} for port in ports]
    return ({"Mode": mode} if mode else {}) | ({"Ports": compact} if compact else {})
