"""Print every unary Control response that a client can get. Arguments: `FOLDER ADDRESS REF...`."""

import sys
from contextlib import suppress
from pathlib import Path

from swarmnet.api.v1 import control_pb2 as control
from swarmnet.client.blocking import BlockingClient
from swarmnet.client.managers import Identity
from swarmnet.core.errors import SwarmnetError
from swarmnet.manager.server.admission import RPCS
from swarmnet.manager.server.forward import CONTROL


def main(folder: str, address: str, *refs: str) -> None:
    with BlockingClient([address], Identity.in_folder(Path(folder))) as swarm:
        for rpc in RPCS.values():
            if rpc.service != CONTROL or rpc.server_streams:
                continue
            named = rpc.request is control.GetRequest
            for request in [control.GetRequest(ref=each) for each in refs] if named else [rpc.request()]:
                if rpc.roles.reader or rpc.reads:  # a read-only client cannot call the others
                    with suppress(SwarmnetError):
                        answer = getattr(swarm, rpc.name)(request, 10)
                        sys.stdout.buffer.write(answer.SerializeToString())


if __name__ == "__main__":
    main(*sys.argv[1:])
