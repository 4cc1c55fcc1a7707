"""Application of the options of `service create` and `service update` to a service spec."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, MutableSequence, Sequence
from typing import Any

from swarmnet.api.v1 import types_pb2 as types
from swarmnet.cli.commands.service.options import COLLECTIONS, NO_CHECK, SETTINGS, SWITCHES, key_of
from swarmnet.cli.parsing.arguments import parse_pairs
from swarmnet.cli.parsing.values import parse_network
from swarmnet.core.errors import InvalidArgument
from swarmnet.core.orchestrator.modes import is_job, job_for_ever
from swarmnet.core.orchestrator.privileges import ALL, capability_name


def apply_settings(spec: types.ServiceSpec, given: Mapping[str, Any]) -> None:
    """Apply the single-valued options in `given` to the spec, leaving other fields unchanged."""
    checked = any(given.get(each.name) is not None for each in SETTINGS if each.name.startswith("health_"))
    if checked and spec.health.test == [NO_CHECK]:
        del spec.health.test[:]  # a --health-* option re-enables the check
    for setting in SETTINGS:
        if given.get(setting.name) is not None:
            setting.apply(spec, given[setting.name])
    if is_job(spec) and given.get("restart_condition") == "any":
        raise job_for_ever()
    if given.get("log_driver") is not None:
        spec.log_driver.ClearField("options")  # they belong to the previous driver
    spec.log_driver.options.update(parse_pairs(given.get("log_opt", ()), "--log-opt"))
    if given.get("tty") is not None:
        spec.tty = given["tty"]
    if given["no_healthcheck"]:
        if checked:
            raise InvalidArgument(
                "--no-healthcheck conflicts with --health-* options", hint="Use one or the other."
            )
        spec.health.CopyFrom(types.HealthCheck(test=[NO_CHECK]))
    for flag in SWITCHES:
        name = flag.replace("-", "_")
        if given[name] is not None:
            setattr(spec, name, given[name])
    _move(given["cap_drop"], spec.cap_add, spec.cap_drop)
    _move(given["cap_add"], spec.cap_drop, spec.cap_add)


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
    missing = []
    for option in COLLECTIONS:
        added = given.get(key_of(option.name)) or given.get(key_of(option.name, "add")) or ()
        gone = option.apply(spec, added, given.get(key_of(option.name, "rm")) or ())
        missing += [f"--{option.name}-rm {text}: service {spec.name} has none" for text in gone]
        if option.name == "network":
            _drop_aliases(spec, given.get(key_of(option.name, "rm")) or ())
            spec.aliases.extend(parsed for text in added if (parsed := parse_network(text)).names)
    return missing


def _drop_aliases(spec: types.ServiceSpec, networks: Sequence[str]) -> None:
    left = [each for each in spec.aliases if each.network not in networks]
    del spec.aliases[:]
    spec.aliases.extend(left)


def apply_labels(spec: types.ServiceSpec, added: Iterable[str], removed: Iterable[str] = ()) -> list[str]:
    """Add and remove the spec's labels. Return a warning for each removed label that did not exist."""
    gone = [f"--label-rm {key}: service {spec.name} has none" for key in removed if key not in spec.labels]
    for key in removed:
        spec.labels.pop(key, None)
    spec.labels.update(parse_pairs(added, "--label"))
    return gone
