"""The test stack files cover every key that public stack files use."""

import re
from collections.abc import Iterator
from typing import Final

import pytest
import yaml
from tests.tools.test_stacks import FOLDER, STACKS

KEYS: Final = r"""
services.*.image: \w
services.*.ports: \d+:\d+
services.*.ports.published: \d
services.*.environment: \w+=
services.*.environment.\w+: \w
services.*.command: \w
services.*.volumes: /var/run/docker.sock:/var/run/docker.sock
services.*.volumes: [\w-]+:/
services.*.volumes.source: \w
services.*.volumes.volume.nocopy: True
services.*.volumes.bind.propagation: \w
services.*.networks: \w
services.*.networks.\w+.aliases: \w
services.*.deploy.placement.constraints: node.role ?== ?manager
services.*.deploy.placement.constraints: node.labels.
services.*.deploy.placement.constraints: node.platform.os
services.*.deploy.replicas: \d
services.*.deploy.mode: global
services.*.deploy.mode: replicated
services.*.deploy.mode: global-job
services.*.deploy.mode: replicated-job
services.*.deploy.restart_policy.condition: \w
services.*.deploy.update_config.parallelism: \d
services.*.deploy.rollback_config.parallelism: \d
services.*.deploy.resources.limits.memory: \d
services.*.deploy.resources.reservations.memory: \d
services.*.deploy.resources.reservations.generic_resources.discrete_resource_spec.value: \d
services.*.deploy.labels: \w
services.*.deploy.endpoint_mode: dnsrr
services.*.labels: \w
services.*.healthcheck.test: \w
services.*.logging.driver: \w
services.*.logging.options.max-size: \w
services.*.configs: \w
services.*.configs.source: \w
services.*.secrets: \w
services.*.secrets.source: \w
services.*.environment: .*{{.Node.ID}}
services.*.command: {{.Task.Slot}}
services.*.user: \w
services.*.hostname: \w
services.*.working_dir: /
services.*.cap_add: \w
services.*.sysctls.net.core.somaxconn: \d
services.*.dns: \d
services.*.ulimits.nofile.soft: \d
services.*.stop_grace_period: \d
services.*.tty: True
services.*.stdin_open: True
services.*.depends_on: \w
services.*.restart: \w
services.*.links: \w
services.*.build.context: .
services.*.container_name: \w
services.*.devices: /dev
services.*.privileged: True
services.*.security_opt: \w
services.*.network_mode: \w
services.*.env_file: \w
networks.\w+.driver: overlay
networks.\w+.attachable: True
networks.\w+.external: True
networks.\w+.name: \w
volumes.\w+.driver: local
volumes.\w+.driver_opts.type: \w
volumes.\w+.labels.\w+: \w
configs.\w+.file: \.
configs.\w+.external: True
configs.\w+.template_driver: golang
secrets.\w+.file: \.
secrets.\w+.external: True
x-\w+
"""
"""The keys used by 29 files in 17 repositories, plus the other keys of docker's services.

Each line is a pattern for a path and the start of its value.
"""


def _flatten(value: object, path: str = "") -> Iterator[str]:
    """Yield "path: value" for every leaf. List entries have the path of their list."""
    if isinstance(value, dict):
        for name, entry in value.items():
            yield from _flatten(entry, f"{path}.{name}".removeprefix("."))
    elif isinstance(value, list):
        for entry in value:
            yield from _flatten(entry, path)
    else:
        yield f"{path}: {value}"


TEXTS: Final = [(FOLDER / name).read_text() for name in STACKS]
LEAVES: Final = [line for text in TEXTS for line in _flatten(yaml.safe_load(text))]


@pytest.mark.parametrize("key", KEYS.split("\n")[1:-1])
def test_some_stack_file_uses_the_key(key: str) -> None:
    pattern = re.compile(key.replace("services.*.", r"services\.\w+\."))
    assert any(map(pattern.match, LEAVES))


@pytest.mark.parametrize("form", [r"\$\{\w+", r"\$\{\w+:-", r"&\w+", r"<<: \*"])
def test_some_stack_file_uses_the_syntax(form: str) -> None:
    assert any(re.search(form, text) for text in TEXTS)
