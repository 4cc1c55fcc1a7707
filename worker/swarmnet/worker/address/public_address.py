"""The public address of a worker behind a router, which the provider may change at any time.

The leader decides it from the source of the worker's session. A worker that follows it saves the last one, so
that its peers still find it after a restart without managers.
"""

import json
from dataclasses import replace
from ipaddress import ip_address
from pathlib import Path
from typing import Final

import structlog

from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.errors import InvalidArgument
from swarmnet.host.system.files import replace_file
from swarmnet.worker.config import Config

log = structlog.get_logger()

FLAG: Final = "--follow-public-addr"
_FILE: Final = "public-address.json"


def start_following(config: Config) -> Config:
    """Return the configuration with FLAG, at the last address that replaced the configured one.

    Raise InvalidArgument if there is nothing to follow.
    """
    if config.cluster_store is not None:
        raise InvalidArgument(
            f"{FLAG} conflicts with --cluster-store: only managers can tell a worker its address",
            hint="Omit one.",
        )
    if not (config.behind_nat or config.assumes_nat):
        raise InvalidArgument(
            f"{FLAG} needs a public address to start from, but {config.data_path} is this host's own",
            hint="Give the router's current address with --advertise-addr, or with "
            "--data-path-advertise-addr if --data-path-addr is set.",
        )
    given = config.data_path_advertise
    return replace(config.at_public(_load(config.state_dir, given)), follows_from=given)


def conditions_of(config: Config, seen: str) -> list[types.NodeCondition]:
    """Return what operators should know, given an assignment's `public_address`."""
    if config.follows_from:
        return [] if seen else [types.NodeCondition(kind=types.CONDITION_KIND_PUBLIC_ADDRESS_UNKNOWN)]
    if seen in ("", config.data_path_advertise):
        return []
    return [types.NodeCondition(kind=types.CONDITION_KIND_PUBLIC_ADDRESS_DIFFERS, subject=seen)]


def save(config: Config) -> None:
    """Save the followed address. A failure is only logged, because the next session names it again."""
    try:
        if config.follows_from in ("", config.data_path_advertise):
            erase(config.state_dir)
        else:
            record = {"given": config.follows_from, "address": config.data_path_advertise}
            replace_file(config.state_dir / _FILE, json.dumps(record).encode())
    except OSError as error:
        log.warning("failed to save this node's address", error=str(error))


def erase(state_dir: Path) -> None:
    (state_dir / _FILE).unlink(missing_ok=True)


def _load(state_dir: Path, given: str) -> str:
    try:
        saved = json.loads((state_dir / _FILE).read_bytes())
        return str(ip_address(saved["address"])) if saved["given"] == given else given
    except OSError:
        return given
    except ValueError, KeyError, TypeError:
        log.warning("ignoring the damaged record of this node's address", path=str(state_dir / _FILE))
        return given
