"""The driver options of `network create` and `update`, where --mtu and --policy stand for --opt keys."""

from collections.abc import Iterable, Mapping

import click

from swarmnet.api.v1 import control_pb2
from swarmnet.cli.parsing.arguments import parse_pairs
from swarmnet.core.errors import InvalidArgument
from swarmnet.core.limits import MAX_TASK_MTU, MIN_TASK_MTU
from swarmnet.core.network.addressing.networks import ENCRYPTED, MTU, MTU_OPTIONS, check_options, is_encrypted
from swarmnet.core.network.rules.policy import OPTION as POLICY
from swarmnet.core.network.rules.policy import RULES_OPTION, Mode, mode_of

policy_option = click.option(
    "--policy",
    type=click.Choice([each.value for each in Mode], case_sensitive=False),
    help="Allow all connections, also report those without a rule, or deny those.",
)
mtu_option = click.option(
    "--mtu",
    type=int,
    metavar="BYTES",
    help=f"Set the tasks' MTU, {MIN_TASK_MTU} to {MAX_TASK_MTU}; 0 follows the narrowest path.",
)


def merge_options(texts: Iterable[str], policy: str | None, mtu: int | None) -> dict[str, str]:
    """Return the --opt pairs with --policy and --mtu added. Raise InvalidArgument if they disagree."""
    options = parse_pairs(texts, "--opt")
    for name, keys, value in ((POLICY, [POLICY], policy), (MTU, list(MTU_OPTIONS), mtu)):
        if value is None:
            continue
        if other := next((key for key in keys if options.get(key, str(value)) != str(value)), None):
            raise InvalidArgument(
                f"conflicting options: --{name} {value} and --opt {other}={options[other]}",
                hint="Give only one of them.",
            )
        options[name] = str(value)
    return options


def for_create(options: Mapping[str, str]) -> dict[str, str]:
    """Return the options without `mtu=0`, which asks for the default."""
    return {key: value for key, value in options.items() if (key, value) != (MTU, "0")}


def update_request(ref: str, options: Mapping[str, str]) -> control_pb2.UpdateNetworkRequest:
    """Return the request that sets the options. Raise InvalidArgument for one that it cannot set."""
    check_options(options)
    if fixed := sorted(options.keys() - {ENCRYPTED, POLICY, *MTU_OPTIONS}):
        raise InvalidArgument(
            f"--opt cannot change the option {fixed[0]}",
            hint="Use --allow-from-add and --allow-from-rm."
            if fixed[0] == RULES_OPTION
            else "Create a new network with it.",
        )
    mtus = {_parse_mtu(ref, options[key]) for key in MTU_OPTIONS if key in options}
    if len(mtus) > 1:
        raise InvalidArgument(
            f"conflicting options: {' and '.join(MTU_OPTIONS)}", hint="Give only one of them."
        )
    return control_pb2.UpdateNetworkRequest(
        ref=ref,
        policy=mode_of(options).value if POLICY in options else "",
        mtu=mtus.pop() if mtus else None,
        encrypted=is_encrypted(options, by_default=False) if ENCRYPTED in options else None,
    )


def _parse_mtu(ref: str, text: str) -> int:
    if text != "0" and not (text.isdecimal() and MIN_TASK_MTU <= int(text) <= MAX_TASK_MTU):
        raise InvalidArgument(
            f"the MTU of network {ref} cannot be {text or 'empty'}",
            hint=f"Give a number of bytes from {MIN_TASK_MTU} to {MAX_TASK_MTU}, or 0 for an automatic MTU.",
        )
    return int(text)
