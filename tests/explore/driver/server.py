"""The program of every task and container, and of the outside host: `server.py PORT...`.

It answers each TCP segment or UDP datagram with its ID, its port, the client's address and the request.
The datagram `crash` ends it. Tasks get this text as an argument, since they cannot see the repository.
"""

import os
import select
import socket
import struct
import sys

listeners, datagrams, clients = [], [], {}


def reply(sock, peer, request):
    words = os.environ["SWARMNET_TASK_ID"], sock.getsockname()[1], peer[0].removeprefix("::ffff:")
    return "{} {} {} ".format(*words).encode() + request


def serve(sock):
    if sock in listeners:
        client, peer = sock.accept()
        clients[client] = peer
    elif sock in datagrams:
        request, peer = sock.recvfrom(9999)
        if request == b"crash":
            sys.exit(1)
        sock.sendto(reply(sock, peer, request), peer)
    elif request := sock.recv(9999):
        sock.send(reply(sock, clients[sock], request))
    else:
        raise ConnectionResetError


for port in map(int, sys.argv[1:]):
    listeners.append(socket.create_server(("::", port), family=10, dualstack_ipv6=True, backlog=999))
    if os.environ["SWARMNET_TASK_ID"].startswith("d") and "-" in os.environ["SWARMNET_TASK_ID"]:
        # Unanswered FINs would keep a Docker container's namespace; see `Episode._release_namespaces`.
        listeners[-1].setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
    datagrams.append(socket.socket(socket.AF_INET6, socket.SOCK_DGRAM))
    datagrams[-1].bind(("::", port))
while True:
    for ready in select.select([*listeners, *datagrams, *clients], [], [])[0]:
        try:
            serve(ready)
        except OSError:
            if clients.pop(ready, None):
                ready.close()
