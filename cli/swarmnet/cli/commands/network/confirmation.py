"""The wait for nodes to enforce a policy."""

from collections.abc import Sequence

from swarmnet.api.v1 import control_pb2 as control
from swarmnet.cli.connection.manager import Manager
from swarmnet.cli.output.printing import echo
from swarmnet.core.errors import SwarmnetError


def confirm_policy(manager: Manager, *, services: Sequence[str] = (), networks: Sequence[str] = ()) -> bool:
    """Wait for the nodes to apply the current policy, and warn of those that do not. Report whether all do.

    A failed call is a warning too, because the change that precedes it has been made.
    """
    from swarmnet.core.orchestrator.access_changes import describe_failed_confirmation, describe_unconfirmed

    if not services and not networks:
        return True
    request = control.ConfirmPolicyRequest(services=services, networks=networks)
    try:
        warnings = describe_unconfirmed(manager.ConfirmPolicy(request))
    except SwarmnetError as error:
        warnings = [describe_failed_confirmation(error)]
    for warning in warnings:
        echo(f"Warning: {warning}", err=True)
    return not warnings
