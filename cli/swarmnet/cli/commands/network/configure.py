"""`swarmnet network configure`: set up a container runtime on this host to use a network."""

from __future__ import annotations

import os
from typing import Final

import click

from swarmnet.cli.connection.session import Session
from swarmnet.cli.output.printing import echo
from swarmnet.cli.parsing.groups import DockerCommand
from swarmnet.core.errors import AlreadyExists, FailedPrecondition
from swarmnet.core.ids import check_name

_DRIVER: Final = "swarmnet"
_DIRECTORIES: Final = {
    "podman": ("/etc/containers/networks", "/usr/local/libexec/netavark"),
    "nomad": ("/opt/cni/config", "/opt/cni/bin"),
    "cni": ("/etc/cni/net.d", "/opt/cni/bin"),
}
"""Where each runtime looks for network configurations and for plugins."""


@click.command(cls=DockerCommand)
@click.argument("network")
@click.option(
    "--runtime",
    type=click.Choice(list(_DIRECTORIES), case_sensitive=False),
    required=True,
    help="Runtime to configure; cni is for nerdctl, containerd and others.",
)
@click.option(
    "--config-dir",
    type=click.Path(file_okay=False),
    metavar="DIR",
    help="Directory of networks.  [default: the runtime's]",
)
@click.option(
    "--plugin-dir",
    type=click.Path(file_okay=False),
    metavar="DIR",
    help="Directory of plugins.  [default: the runtime's]",
)
@click.pass_obj
def configure(
    session: Session, *, network: str, runtime: str, config_dir: str | None, plugin_dir: str | None
) -> None:
    """Let Podman, Nomad or another CNI runtime on this host use an attachable network.

    Links the plugin into the runtime's directory, writes the network's configuration, and prints its path.

    \b
    Example:
      swarmnet network configure --runtime podman my-network
    """
    check_name(network, "network")
    run_dir, (configs, plugins) = os.path.abspath(session.run_dir), _DIRECTORIES[runtime]
    if runtime == "podman":
        program, file, document = "swarmnet-netavark", f"{network}.json", _for_podman(network, run_dir)
    else:
        program, file, document = "swarmnet-cni", f"swarmnet-{network}.conflist", _for_cni(network, run_dir)
    path = os.path.join(config_dir or configs, file)
    try:
        _install(_find_program(program), plugin_dir or plugins, path, document)
    except OSError as error:
        raise FailedPrecondition(
            f"cannot write {error.filename}: {error.strerror}",
            hint="Run this command as root, or set --config-dir and --plugin-dir.",
        ) from None
    echo(path)


def _for_podman(network: str, run_dir: str) -> dict[str, object]:
    from hashlib import sha256

    return {
        "name": network,
        "id": sha256(f"{_DRIVER}/{network}".encode()).hexdigest(),
        "driver": _DRIVER,
        "options": {"run_dir": run_dir},
        "ipam_options": {"driver": "none"},
    }


def _for_cni(network: str, run_dir: str) -> dict[str, object]:
    plugin = {"type": _DRIVER, "runDir": run_dir, "capabilities": {"aliases": True}}
    return {"cniVersion": "1.0.0", "cniVersions": ["1.0.0", "1.1.0"], "name": network, "plugins": [plugin]}


def _find_program(name: str) -> str:
    import shutil
    import sysconfig

    if found := shutil.which(name, path=sysconfig.get_path("scripts")) or shutil.which(name):
        return os.path.abspath(found)
    raise FailedPrecondition(f"cannot find {name}", hint="Add its directory to PATH, or reinstall swarmnet.")


def _install(program: str, plugin_dir: str, path: str, document: dict[str, object]) -> None:
    """Link the plugin and write the configuration. Raise AlreadyExists instead of replacing other files."""
    import json
    from pathlib import Path

    from swarmnet.host.system.files import replace_file

    file, link = Path(path), Path(plugin_dir, _DRIVER)
    content = json.dumps(document, indent=2).encode() + b"\n"
    if file.exists() and file.read_bytes() != content:
        raise AlreadyExists(f"{file} exists with another configuration", hint="Remove it first.")
    if link.exists() and link.resolve().name != Path(program).name:
        raise AlreadyExists(f"{link} is another program", hint="Remove it, or use another --plugin-dir.")
    for each in (file, link):
        each.parent.mkdir(parents=True, exist_ok=True)
    if link.resolve() != Path(program).resolve():
        link.unlink(missing_ok=True)
        link.symlink_to(program)
    replace_file(file, content)
