"""An etcd cluster on loopback, with fsync and mutual TLS for peers and clients."""

import asyncio
import shutil
import signal
import subprocess
import sys
from pathlib import Path
from typing import Any, Final

import grpc
import grpc.aio
from bench.raft.load import MEMBERS
from tests.e2e.manager_process import eventually
from tests.kv.certificates import write_certificates
from tests.support.ports import free_port

from swarmnet.api import etcd_pb2 as etcd
from swarmnet.api.etcd_pb2_grpc import KVStub, MaintenanceStub
from swarmnet.host.node.channel import CHANNEL_OPTIONS

_HOST: Final = "127.0.0.1"


class EtcdClient:
    def __init__(self, folder: Path, port: int) -> None:
        root, key, certificate = (
            (folder / name).read_bytes() for name in ("root.pem", "key.pem", "certificate.pem")
        )
        credentials = grpc.ssl_channel_credentials(root, key, certificate)
        self._channel = grpc.aio.secure_channel(f"{_HOST}:{port}", credentials, CHANNEL_OPTIONS)
        self._kv = KVStub(self._channel)
        self._maintenance = MaintenanceStub(self._channel)

    async def write(self, key: int, value: str, timeout_s: float | None = None) -> None:
        request = etcd.PutRequest(key=_name(key), value=value.encode())
        await self._kv.Put(request, timeout=timeout_s)

    async def read(self, key: int) -> str:
        (pair,) = (await self._kv.Range(etcd.RangeRequest(key=_name(key), serializable=False))).kvs
        return str(pair.value.decode())

    async def status(self) -> Any:
        return await self._maintenance.Status(etcd.StatusRequest(), timeout=20)

    async def close(self) -> None:
        await self._channel.close()


class Etcd:
    def __init__(self, folder: Path, keys: int, members: int = MEMBERS) -> None:
        program = shutil.which("etcd")
        if program is None:
            sys.exit("etcd is not installed: `make bench-raft` installs Debian's etcd-server")
        version = subprocess.run([program, "--version"], stdout=subprocess.PIPE, check=True, text=True).stdout
        self.name = f"etcd {version.splitlines()[0].split()[-1]}"
        self._program = program
        self.keys = keys
        self._folder = folder
        self._members = range(members)
        self._ports = [free_port() for _ in self._members]
        self._peer_ports = [free_port() for _ in self._members]
        self._processes: dict[int, asyncio.subprocess.Process] = {}

    async def start(self) -> None:
        self._folder.mkdir()
        write_certificates(self._folder, _HOST)
        for member in self._members:
            await self._launch(member)
        await eventually(self._healthy)
        client = self.client(await self.leader())
        for key in range(self.keys):
            await client.write(key, "first")
        await client.close()

    async def leader(self) -> int:
        """Return the leader's index. Raise ValueError if there is no leader."""
        statuses = [await self._status(member) for member in self._members]
        return [each.header.member_id for each in statuses].index(statuses[0].leader)

    def pid(self, member: int) -> int:
        return self._processes[member].pid

    def client(self, member: int) -> EtcdClient:
        return EtcdClient(self._folder, self._ports[member])

    unary_client = client

    async def kill(self, member: int) -> None:
        process = self._processes.pop(member)
        process.send_signal(signal.SIGKILL)
        await process.wait()

    async def restart(self, member: int) -> None:
        await self._launch(member)
        await eventually(self._healthy)

    async def stop(self) -> None:
        for member in list(self._processes):
            await self.kill(member)

    async def _healthy(self) -> bool:
        """Report whether all members agree on a leader and accept a write."""
        leaders = set()
        for member in self._members:
            client = self.client(member)
            leaders.add((await client.status()).leader)
            await client.write(0, "healthy")
            await client.close()
        return len(leaders) == 1 and 0 not in leaders

    async def _status(self, member: int) -> Any:
        client = self.client(member)
        try:
            return await client.status()
        finally:
            await client.close()

    async def _launch(self, member: int) -> None:
        with (self._folder / f"{member}.log").open("ab") as log:
            self._processes[member] = await asyncio.create_subprocess_exec(
                self._program, *self._arguments(member), stdout=log, stderr=log
            )

    def _arguments(self, member: int) -> list[str]:
        client, peer = (f"https://{_HOST}:{ports[member]}" for ports in (self._ports, self._peer_ports))
        others = ",".join(f"m{number}=https://{_HOST}:{port}" for number, port in enumerate(self._peer_ports))
        options = {
            "name": f"m{member}",
            "data-dir": f"{self._folder}/{member}",
            "listen-client-urls": client,
            "advertise-client-urls": client,
            "listen-peer-urls": peer,
            "initial-advertise-peer-urls": peer,
            "initial-cluster": others,
            "logger": "zap",
        }
        for prefix in ("", "peer-"):
            options[f"{prefix}trusted-ca-file"] = f"{self._folder}/root.pem"
            options[f"{prefix}cert-file"] = f"{self._folder}/certificate.pem"
            options[f"{prefix}key-file"] = f"{self._folder}/key.pem"
            options[f"{prefix}client-cert-auth"] = "true"
        return [f"--{name}={value}" for name, value in options.items()]


def _name(key: int) -> bytes:
    return b"bench-%03d" % key
