"""The start of every task's program: it adds its ID to its storage, and reports the content to the journal.

The connection stays open, so the journal sees the process end, however that happens.
Tasks get this text as an argument, followed by server.py or by a job's wait.
"""

import os
import signal
import socket
import time


def stop_slowly(*_):
    """Keep the data in use for a while, as a database does, so that an early successor overlaps."""
    time.sleep(2)
    os._exit(0)


task, slot, data = os.environ["SWARMNET_TASK_ID"], os.environ["SLOT"], ""
if os.environ["SLOW_STOP"]:
    signal.signal(signal.SIGTERM, stop_slowly)
if os.environ["DATA"]:
    path, mode, data = os.environ["DATA"].split()
    if mode == "rw":
        with open(path, "a") as file:
            file.write(f" {task}")
    if os.path.exists(path):
        with open(path) as file:
            data += file.read()
print("started", task, flush=True)
journal = socket.socket(socket.AF_UNIX)
journal.connect("/mnt/socket")
journal.sendall(f"{task} {slot} {os.environ['NODE']} {data}\n".encode())
