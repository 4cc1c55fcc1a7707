"""Conversion of a ServiceSpec, including the managers' defaults, to Docker Engine API JSON."""

from collections.abc import Mapping
from typing import Any, Final

from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.docker.objects import Document, enum_name, ordered
from swarmnet.core.docker.option_labels import labels_with_options
from swarmnet.core.orchestrator.modes import is_job, max_concurrent

_FILE_MODE: Final = 0o444


def spec_document(spec: types.ServiceSpec) -> Document:
    return {
        "Name": spec.name,
        "Labels": labels_with_options(spec),
        "TaskTemplate": template_document(spec),
        "Mode": _mode(spec),
        "UpdateConfig": policy_document(spec.update),
        "RollbackConfig": policy_document(spec.rollback),
        "EndpointSpec": {
            "Mode": enum_name(types.EndpointMode, spec.endpoint.mode, "ENDPOINT_MODE_"),
            "Ports": [port_document(port) for port in spec.endpoint.ports],
        },
    }


def _mode(spec: types.ServiceSpec) -> Document:
    if spec.mode == types.SERVICE_MODE_REPLICATED:
        return {"Replicated": {"Replicas": spec.replicas}}
    if spec.mode == types.SERVICE_MODE_REPLICATED_JOB:
        return {"ReplicatedJob": {"MaxConcurrent": max_concurrent(spec), "TotalCompletions": spec.replicas}}
    return {"GlobalJob": {}} if is_job(spec) else {"Global": {}}


def template_document(spec: types.ServiceSpec) -> Document:
    """Return the Docker API TaskTemplate of a service spec."""
    return {
        "ContainerSpec": _container(spec),
        "Resources": {
            "Limits": _resources(spec.limits),
            "Reservations": _resources(spec.reservations),
            **({"SwapBytes": spec.limits.swap_bytes} if spec.limits.HasField("swap_bytes") else {}),
            **({"MemorySwappiness": spec.limits.swappiness} if spec.limits.HasField("swappiness") else {}),
        },
        "RestartPolicy": {
            "Condition": enum_name(types.RestartCondition, spec.restart.condition, "RESTART_CONDITION_"),
            "Delay": spec.restart.delay.ToNanoseconds(),
            "MaxAttempts": spec.restart.max_attempts,
            "Window": spec.restart.window.ToNanoseconds(),
        },
        "Placement": {
            "Constraints": list(spec.constraints),
            "Preferences": [
                {"Spread": {"SpreadDescriptor": preference.partition("=")[2]}}
                for preference in spec.placement_preferences
            ],
            "MaxReplicas": spec.max_replicas_per_node,
            **({"Platforms": list(map(_platform, spec.platforms))} if spec.platforms else {}),
        },
        "Networks": networks_document(spec),
        "ForceUpdate": spec.force_update,
        **_log_driver(spec.log_driver),
    }


def _platform(text: str) -> Document:
    os, _, architecture = text.partition("/")
    return {"Architecture": architecture, "OS": os}


def _log_driver(driver: types.LogDriver) -> Document:
    document = {"Name": driver.name, "Options": ordered(driver.options)}
    return {"LogDriver": document} if driver.name or driver.options else {}


def networks_document(spec: types.ServiceSpec) -> list[Document]:
    aliases = {each.network: {"Aliases": list(each.names)} for each in spec.aliases}
    return [{"Target": network, **aliases.get(network, {})} for network in spec.networks]


def _container(spec: types.ServiceSpec) -> Document:
    document: Document = {
        "Image": spec.image,
        "Args": list(spec.command),
        "Hostname": spec.hostname,
        "Env": list(spec.env),
        "Dir": spec.workdir,
        "User": spec.user,
        "Mounts": [mount_document(mount) for mount in spec.mounts],
        "StopSignal": spec.stop_signal,
        "StopGracePeriod": spec.stop_grace_period.ToNanoseconds(),
        "Secrets": [_file(each, "Secret") for each in spec.secrets],
        "Configs": [_file(each, "Config") for each in spec.configs],
    }
    document |= {name: value for name, value in _optional_fields(spec).items() if value}
    if spec.no_init:
        document["Init"] = spec.init
    if spec.HasField("health"):
        health = spec.health
        document["Healthcheck"] = {
            "Test": list(health.test),
            "Interval": health.interval.ToNanoseconds(),
            "Timeout": health.timeout.ToNanoseconds(),
            "StartPeriod": health.start_period.ToNanoseconds(),
            "StartInterval": health.start_interval.ToNanoseconds(),
            "Retries": health.retries,
        }
    return document


def _optional_fields(spec: types.ServiceSpec) -> Mapping[str, Any]:
    """Return the ContainerSpec fields that most services leave unset."""
    dns = {"Nameservers": spec.dns.servers, "Search": spec.dns.search, "Options": spec.dns.options}
    return {
        "Command": list(spec.entrypoint),
        "CapabilityAdd": list(spec.cap_add),
        "CapabilityDrop": list(spec.cap_drop),
        "Privileges": {"NoNewPrivileges": True} if spec.no_new_privileges else {},
        "TTY": spec.tty,
        "OpenStdin": spec.open_stdin,
        "OomScoreAdj": spec.oom_score_adj,
        "ReadOnly": spec.read_only,
        "Init": spec.init,
        "Ulimits": [{"Name": each.name, "Soft": each.soft, "Hard": each.hard} for each in spec.ulimits],
        "Sysctls": dict(each.split("=", 1) for each in spec.sysctls),
        "Groups": list(spec.groups),
        "Labels": dict(each.split("=", 1) for each in spec.container_labels),
        "Hosts": [" ".join(reversed(each.split(":", 1))) for each in spec.dns.hosts],
        "DNSConfig": {name: list(values) for name, values in dns.items() if values},
    }


def _resources(resources: types.Resources) -> Mapping[str, object]:
    document = {
        "NanoCPUs": resources.nano_cpus,
        "MemoryBytes": resources.memory_bytes,
        "Pids": resources.pids,
        "GenericResources": [
            {"DiscreteResourceSpec": {"Kind": kind, "Value": number}}
            for kind, number in sorted(resources.generic.items())
        ],
    }
    return {name: value for name, value in document.items() if value}


def mount_document(mount: types.Mount) -> Document:
    document: Document = {
        "Type": enum_name(types.MountType, mount.type, "MOUNT_TYPE_"),
        "Source": mount.source,
        "Target": mount.target,
        "ReadOnly": mount.read_only,
    }
    if mount.type == types.MOUNT_TYPE_TMPFS:
        document["TmpfsOptions"] = {"SizeBytes": mount.tmpfs_size_bytes, "Mode": mount.tmpfs_mode}
    if mount.bind_propagation:
        document["BindOptions"] = {"Propagation": mount.bind_propagation}
    if volume := volume_options(mount):
        document["VolumeOptions"] = volume
    return document


def volume_options(mount: types.Mount) -> Document:
    """Return a mount's Docker VolumeOptions. The worker uses the same format to request volumes from an
    engine.
    """
    driver = {"Name": mount.volume_driver, "Options": ordered(mount.volume_options)}
    options = {
        "NoCopy": mount.volume_nocopy,
        "Labels": ordered(mount.volume_labels),
        "Subpath": mount.volume_subpath,
        "DriverConfig": {name: value for name, value in driver.items() if value},
    }
    return {name: value for name, value in options.items() if value}


def _file(file: types.FileReference, what: str) -> Document:
    return {
        "File": {
            "Name": file.target,
            "UID": file.uid or "0",
            "GID": file.gid or "0",
            "Mode": file.mode if file.HasField("mode") else _FILE_MODE,
        },
        f"{what}ID": file.id,
        f"{what}Name": file.name,
    }


def policy_document(policy: types.UpdatePolicy) -> Document:
    return {
        "Parallelism": policy.parallelism,
        "Delay": policy.delay.ToNanoseconds(),
        "FailureAction": enum_name(types.FailureAction, policy.failure_action, "FAILURE_ACTION_"),
        "Monitor": policy.monitor.ToNanoseconds(),
        "MaxFailureRatio": round(policy.max_failure_ratio, 6),
        "Order": enum_name(types.UpdateOrder, policy.order, "UPDATE_ORDER_"),
    }


def endpoint_document(service: types.Service, endpoint_spec: Document) -> Document:
    """Return a service's `Endpoint` field: its virtual IPs, published ports and the given EndpointSpec."""
    addresses = [{"NetworkID": each.network_id, "Addr": each.address} for each in service.virtual_addresses]
    ports = [port_document(port) for port in service.spec.endpoint.ports]
    return {"Spec": endpoint_spec, "Ports": ports, "VirtualIPs": addresses}


def port_document(port: types.PublishedPort) -> Document:
    return {
        "Protocol": enum_name(types.PortProtocol, port.protocol, "PORT_PROTOCOL_"),
        "TargetPort": port.target,
        "PublishedPort": port.published,
        "PublishMode": enum_name(types.PublishMode, port.mode, "PUBLISH_MODE_"),
    }
