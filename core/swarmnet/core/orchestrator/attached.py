"""The service options that `swarmnet run` accepts for its command.

Secrets and configs are excluded: the managers send a worker only those that an operator granted to a service.
"""

from __future__ import annotations

from typing import Final

_RESOURCES: Final = "env mounts limits ulimits sysctls dns"
_PROCESS: Final = "user groups workdir entrypoint init health stop_signal stop_grace_period oom_score_adj"
_PRIVILEGES: Final = "cap_add cap_drop read_only container_labels"
RUN_SPEC_FIELDS: Final = frozenset(" ".join((_RESOURCES, _PROCESS, _PRIVILEGES)).split())
"""The ServiceSpec fields that the command of `swarmnet run` may set."""
