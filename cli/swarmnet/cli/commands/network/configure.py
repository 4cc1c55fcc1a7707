"""`swarmnet network configure`: set up a container runtime on this host to use a network."""

import os
from typing import Final

import click

from swarmnet.cli.connection.session import Session
from swarmnet.cli.output.printing import echo
from swarmnet.cli.parsing import names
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
@click.argument(
    "networks", metavar="NETWORK [NETWORK...]", nargs=-1, required=True, shell_complete=names.networks
)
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
    session: Session,
    *,
    networks: tuple[str, ...],
    runtime: str,
    config_dir: str | None,
    plugin_dir: str | None,
) -> None:
    """Let Podman, Nomad or another CNI runtime on this host use an attachable network.

    Links the plugin into the runtime's directory, writes the network's configuration, and prints its path.
    For Nomad and CNI, several networks make one configuration that joins them all, such as front-back.

    \b
    Example:
      swarmnet network configure --runtime podman my-network
    """
    names = [check_name(each, "network") for each in dict.fromkeys(networks)]
    run_dir, (configs, plugins) = os.path.abspath(session.run_dir), _DIRECTORIES[runtime]
    if runtime == "podman":
        program, files = "swarmnet-netavark", {f"{each}.json": [_for_podman(each, run_dir)] for each in names}
    else:
        program, files = "swarmnet-cni", {f"swarmnet-{'-'.join(names)}.conflist": _for_cni(names, run_dir)}
    files = {os.path.join(config_dir or configs, name): versions for name, versions in files.items()}
    try:
        _install(_find_program(program), plugin_dir or plugins, files)
    except OSError as error:
        raise FailedPrecondition(
            f"cannot write {error.filename}: {error.strerror}",
            hint="Run this command as root, or set --config-dir and --plugin-dir.",
        ) from None
    for path in files:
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


def _for_cni(networks: list[str], run_dir: str) -> list[dict[str, object]]:
    """Return the configuration, and for one network also the one that earlier releases stored."""
    head = {"cniVersion": "1.0.0", "cniVersions": ["1.0.0", "1.1.0"], "name": "-".join(networks)}
    plain = {"type": _DRIVER, "runDir": run_dir, "capabilities": {"aliases": True}}
    plugins: list[dict[str, object]] = []
    for number, name in enumerate(networks):
        # Ports come last: they need egress, which any of the networks may be the one to give.
        takes = {"aliases": True, "bandwidth": True, "ips": number == 0, "portMappings": name == networks[-1]}
        own = {"network": name if networks[1:] else "", "interface": f"eth{number}" if number else ""}
        plugins.append({**plain, "capabilities": takes, **{key: each for key, each in own.items() if each}})
    return [{**head, "plugins": each} for each in ([plugins] if networks[1:] else [plugins, [plain]])]


def _find_program(name: str) -> str:
    import shutil
    import sysconfig

    if found := shutil.which(name, path=sysconfig.get_path("scripts")) or shutil.which(name):
        return os.path.abspath(found)
    raise FailedPrecondition(f"cannot find {name}", hint="Add its directory to PATH, or reinstall swarmnet.")


def _install(program: str, plugin_dir: str, files: dict[str, list[dict[str, object]]]) -> None:
    """Link the plugin and write each file's first version. Raise AlreadyExists if it has an unknown one."""
    import json
    from pathlib import Path

    from swarmnet.host.system.files import replace_file

    link = Path(plugin_dir, _DRIVER)
    contents = {
        Path(path): [json.dumps(each, indent=2).encode() + b"\n" for each in versions]
        for path, versions in files.items()
    }
    for file, known in contents.items():
        if file.exists() and file.read_bytes() not in known:
            raise AlreadyExists(f"{file} exists with another configuration", hint="Remove it first.")
    if link.exists() and link.resolve().name != Path(program).name:
        raise AlreadyExists(f"{link} is another program", hint="Remove it, or use another --plugin-dir.")
    for each in (*contents, link):
        each.parent.mkdir(parents=True, exist_ok=True)
    if link.resolve() != Path(program).resolve():
        link.unlink(missing_ok=True)
        link.symlink_to(program)
    for file, known in contents.items():
        replace_file(file, known[0])
