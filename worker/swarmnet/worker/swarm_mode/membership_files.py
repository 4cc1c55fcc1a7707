"""The files that make a worker a member of a swarm, changed in an order that survives a kill at any step.

The certificate alone decides whether the node is a member: a join writes it last, and a leave removes it
first. The marker `leaving` exists during both. Without a certificate, it says that the other files are
leftovers. Without either, the certificate was lost, and the other files stay.

Volumes and images belong to the host, and outlast every membership.
"""

from contextlib import suppress

from swarmnet.core.errors import FailedPrecondition
from swarmnet.host.node import address_choice
from swarmnet.host.node.identity import Identity
from swarmnet.host.node.identity_files import IdentityFiles, Plain
from swarmnet.host.system.files import sync_folder
from swarmnet.worker.address import public_address
from swarmnet.worker.address.host_address import remember
from swarmnet.worker.config import Config
from swarmnet.worker.network import remote_endpoints
from swarmnet.worker.network.keys import epoch_pair_keys
from swarmnet.worker.network.keys.pair_key_file import PairKeyFile
from swarmnet.worker.network.paths import binding
from swarmnet.worker.session.addresses import KnownManagers


class MembershipFiles:
    """A worker's identity, keys and records of its swarm. All methods block on disk I/O."""

    def __init__(self, config: Config, managers: KnownManagers) -> None:
        self._config, self._managers = config, managers
        self._identity = IdentityFiles(config.state_dir, sealing=Plain())
        self._marker = config.state_dir / "leaving"
        self.pair_key = PairKeyFile(config.run_dir, config.state_dir)

    def load(self) -> Identity | None:
        """Return the stored identity, or None. Raise Internal if it is damaged."""
        return self._identity.load()

    @property
    def are_leftovers(self) -> bool:
        """True if a leave or a join has not finished, and the node is not a member."""
        return self._marker.exists() and not self._identity.certificate.exists()

    @property
    def lack_certificate(self) -> bool:
        """True if the node has joined a swarm and not left it, but has no certificate."""
        return self._managers.are_saved and not (self._marker.exists() or self._identity.certificate.exists())

    def check_vacant(self, except_for: str = "") -> None:
        """Raise FailedPrecondition if the disk holds the identity of a node other than `except_for`."""
        if (found := self.load()) is not None and found.node_id != except_for:
            raise FailedPrecondition(
                f"{self._identity.folder} holds the identity of node {found.node_id}, "
                "which this worker has not loaded",
                hint="Restart swarmnet-worker to resume as that node.",
            )

    def mark(self) -> None:
        """Record that a join or a leave begins. The marker is empty, so that it fits on a full disk."""
        self._marker.touch()
        sync_folder(self._marker.parent)

    def unmark(self) -> None:
        """Remove a member's marker if possible. Beside a certificate, the marker has no effect."""
        with suppress(OSError):
            self._marker.unlink()

    def save(self, config: Config, identity: Identity, managers: KnownManagers) -> None:
        """Make the node a member. Call `mark` first."""
        managers.save()
        remember(config)
        self._identity.save(identity)

    def erase_identity(self) -> None:
        """End the membership, so that the other files become leftovers."""
        self.mark()
        if self._identity.certificate.exists():
            self._identity.certificate.unlink()
            sync_folder(self._identity.folder)
        self._identity.erase()
        self.pair_key.erase()

    def erase(self, *, comes_back: bool) -> None:
        """Erase all the files, and the marker last.

        `comes_back` keeps the addresses and the records of used keys, for a node that may keep its ID.
        """
        config = self._config
        self.erase_identity()
        self._managers.erase()
        epoch_pair_keys.erase(config.epoch_pair_keys)
        remote_endpoints.erase(config.endpoints)
        config.names.unlink(missing_ok=True)
        config.paths.unlink(missing_ok=True)
        binding.file_beside(config.paths).unlink(missing_ok=True)
        if not comes_back:
            config.retired_epochs.unlink(missing_ok=True)
            config.switched_networks.unlink(missing_ok=True)
            address_choice.erase(config.state_dir)
            public_address.erase(config.state_dir)
        sync_folder(config.state_dir)
        self._marker.unlink()
