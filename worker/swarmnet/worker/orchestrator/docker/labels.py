"""The labels by which a worker knows its containers and volumes in an engine."""

from typing import Final

TASK_LABEL: Final = "swarmnet.task"
"""The label with the task's id, set on both of its containers."""
WORKER_LABEL: Final = "swarmnet.worker"
"""The label that identifies the owning worker by its state directory."""
