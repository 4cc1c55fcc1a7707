"""A task that tries to exceed its memory, CPU and pid limits, and prints what it got. Runs in the guest."""

import json
import os
import signal
import time


def allocation_status(size):
    """Return the exit status of a child that allocates `size` bytes."""
    if (child := os.fork()) == 0:
        os._exit(0 if b"x" * size else 1)
    return os.waitstatus_to_exitcode(os.waitpid(child, 0)[1])


def cpu_share():
    began, used = time.monotonic(), time.process_time()
    while time.monotonic() - began < 5:
        pass
    return (time.process_time() - used) / (time.monotonic() - began)


def count_forks(most):
    for count in range(most):
        try:
            if os.fork() == 0:
                signal.pause()
        except BlockingIOError:
            return count
    return most


if __name__ == "__main__":
    small, large = allocation_status(8 << 20), allocation_status(100 << 20)
    print(json.dumps({"small": small, "large": large, "cpu": cpu_share(), "forks": count_forks(20)}))
