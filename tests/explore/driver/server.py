"""The program of every task and container, and of the outside host: `server.py PORT...`.

It answers each TCP segment or UDP datagram with its ID, its port, the client's address and the request.
The datagram `crash` ends it, and `hang` makes a task write to a file that the journal has sent.
`greet` makes it write to the TCP clients that it has answered. Others would take that for their answer.
Tasks get this text as an argument, since they cannot see the repository.
A task reports its phases to phases.py. After its stop signal it serves for a moment, and says so in replies.
"""

import contextlib
import os
import select
import signal
import socket
import struct
import sys
import time

listeners, datagrams, clients, answered = [], [], {}, set()
is_task, state, since = "SLOT" in os.environ, "starting", time.monotonic()


def report(phase, at):
    words = [os.environ[each].split()[0] for each in ("SWARMNET_TASK_ID", "SLOT", "NODE")]
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as sock:
        try:
            sock.sendto(" ".join([*words, phase, str(at)]).encode(), socket.MSG_DONTWAIT, "/mnt/phases")
        except OSError:  # a busy explorer must not delay the replies
            return


def linger(*_):
    global state  # noqa: PLW0603
    state = "stopping"
    signal.signal(signal.SIGTERM, stop)
    is_marked = os.path.exists("/mnt/linger-" + os.environ["SWARMNET_TASK_ID"])
    signal.setitimer(signal.ITIMER_REAL, 7 if is_marked else 0.8)
    report("signalled", time.monotonic())


def reply(sock, peer, request):
    words = os.environ["SWARMNET_TASK_ID"], sock.getsockname()[1], peer[0].removeprefix("::ffff:")
    return "{} {} {} ".format(*words).encode() + b"stopping " * (state == "stopping") + request


def serve(sock):
    global state  # noqa: PLW0603
    if sock in listeners:
        client, peer = sock.accept()
        clients[client] = peer
        if peer[0].endswith(":127.0.0.1") and state == "starting":
            state = "checked"
    elif sock in datagrams:
        request, peer = sock.recvfrom(9999)
        if request == b"crash":
            sys.exit(1)
        for client in answered if request == b"greet" else ():
            with contextlib.suppress(OSError):
                client.send(b"hello")
        if request == b"hang":
            os.pwrite(socket.recv_fds(journal, 1, 1)[1][0], b".", 0)  # noqa: F821  from recorder.py
        sock.sendto(reply(sock, peer, request), peer)
    elif request := sock.recv(9999):
        sock.send(reply(sock, clients[sock], request))
        answered.add(sock)
    else:
        raise ConnectionResetError


for port in map(int, sys.argv[1:]):
    listeners.append(socket.create_server(("::", port), family=10, dualstack_ipv6=True, backlog=999))
    if os.environ["SWARMNET_TASK_ID"].startswith("d") and "-" in os.environ["SWARMNET_TASK_ID"]:
        # Unanswered FINs would keep a Docker container's namespace; see `Episode._release_namespaces`.
        listeners[-1].setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
    datagrams.append(socket.socket(socket.AF_INET6, socket.SOCK_DGRAM))
    datagrams[-1].bind(("::", port))
if is_task:
    stop = signal.getsignal(signal.SIGTERM)
    signal.signal(signal.SIGALRM, lambda *_: signal.raise_signal(signal.SIGTERM))
    signal.signal(signal.SIGTERM, linger)
while True:
    now = time.monotonic()
    awaits_check = is_task and state == "starting" and now < since + 3
    readable = select.select([*listeners, *datagrams, *clients], [], [], 0.1 if awaits_check else None)[0]
    if awaits_check and not set(readable) & set(listeners):
        report("unchecked", now)
    for ready in readable:
        try:
            serve(ready)
        except OSError:
            if clients.pop(ready, None):
                answered.discard(ready)
                ready.close()
