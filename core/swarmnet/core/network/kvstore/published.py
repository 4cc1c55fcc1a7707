"""The other hosts' endpoints of a network as a host uses them: all are reachable, but not all have names.

    running, host present    its names resolve
    running, host silent     they resolve unless a container of a present host has them; the host may be dead
    stopped, host present    they do not resolve
    stopped, host silent     they resolve unless a running container has them: it may have restarted unnoticed

While this host has no store, it cannot tell who is silent, nor who has restarted.
"""

from dataclasses import replace

from swarmnet.core.network.endpoints import Endpoint
from swarmnet.core.network.kvstore.contents import Contents


def remote_endpoints(
    contents: Contents, network_id: str, host_id: str, *, is_current: bool
) -> tuple[Endpoint, ...]:
    """Return the network's endpoints on other hosts. `is_current` is False while the store is unreachable."""
    present = {host_id, *(each.host_id for each in contents.present.values())}
    is_anyone_known = is_current or bool(contents.present)  # presence is not saved across a restart
    certain, doubtful, stopped = list[Endpoint](), list[Endpoint](), list[Endpoint]()
    for each in contents.interfaces.get(network_id, {}).values():
        is_heard = each.node_id in present or not is_anyone_known
        if each.serving and is_heard:
            certain.append(each)
        elif is_current and is_heard:
            stopped.append(replace(each, names=()))
        else:
            doubtful.append(each)
    if doubtful:
        of_present = {name.lower() for each in certain for name in each.names}
        of_running = of_present | {name.lower() for each in doubtful if each.serving for name in each.names}
        doubtful = [_without_names(each, of_present if each.serving else of_running) for each in doubtful]
    return tuple(each for each in (*certain, *doubtful, *stopped) if each.node_id != host_id)


def _without_names(endpoint: Endpoint, taken: set[str]) -> Endpoint:
    names = tuple(each for each in endpoint.names if each.lower() not in taken)
    return endpoint if names == endpoint.names else replace(endpoint, names=names)
