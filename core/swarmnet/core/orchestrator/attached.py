"""What `swarmnet run` can ask for its command: what a service asks for each of its tasks.

No secrets and configs: the managers give a worker only those that an operator has given to a service.
"""

from __future__ import annotations

from typing import Final

_RESOURCES: Final = "env mounts limits ulimits sysctls dns"
_PROCESS: Final = "user groups workdir entrypoint init health stop_signal stop_grace_period oom_score_adj"
_RIGHTS: Final = "cap_add cap_drop read_only container_labels"
OF_A_COMMAND: Final = frozenset(" ".join((_RESOURCES, _PROCESS, _RIGHTS)).split())
"""The fields of a ServiceSpec that such a command may have."""
