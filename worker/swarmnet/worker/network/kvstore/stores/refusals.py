"""The errors for a cluster store that answers, but does not serve this host.

They are Unavailable, because callers should retry: the operator's remedy needs no restart.
"""

from datetime import datetime
from typing import Final

from swarmnet.core.errors import Unavailable
from swarmnet.worker.network.kvstore.stores.address import StoreAddress
from swarmnet.worker.network.kvstore.stores.credentials import CA, CERTIFICATE, KEY, PASSWORD

NO_RESTART: Final = "The worker needs no restart."


class Refusal(Unavailable):
    """A failure with a known cause, which says more than another server's silence."""


def denied(address: StoreAddress, why: str, remedy: str) -> Refusal:
    return Refusal(f"the cluster store at {address} denied access: {why}", hint=f"{remedy} {NO_RESTART}")


def no_credentials(address: StoreAddress) -> Refusal:
    what, options = ("a token", "") if address.kind == "consul" else ("a user", "kv.user and ")
    return Refusal(
        f"the cluster store at {address} denied access: it requires {what}",
        hint=f"Restart the worker with {options}{PASSWORD} in --cluster-store-opt.",
    )


def out_of_space(address: StoreAddress) -> Refusal:
    return Refusal(
        f"the cluster store at {address} refuses changes: etcd's space quota is exceeded (alarm NOSPACE)",
        hint="Free space with `etcdctl compact REVISION` and `etcdctl defrag --cluster`, or raise etcd's "
        "--quota-backend-bytes. Then run `etcdctl alarm disarm`.",
    )


def own_certificate_expired(address: StoreAddress, at: datetime) -> Refusal:
    file = address.tls and address.tls.certificate_file
    return Refusal(
        f"this host's certificate {file} for the cluster store expired at {at:%Y-%m-%d %H:%M:%S} UTC",
        hint=f"Renew the files of {CERTIFICATE} and {KEY}, or correct this host's clock. {NO_RESTART}",
    )


def own_certificate_rejected(address: StoreAddress, alert: str) -> Refusal:
    if address.tls is None or address.tls.certificate_file is None:
        return Refusal(
            f"the cluster store at {address} denied access: it requires a client certificate",
            hint=f"Restart the worker with {CERTIFICATE} and {KEY} in --cluster-store-opt.",
        )
    return denied(
        address,
        f"it rejected the certificate {address.tls.certificate_file} ({alert})",
        "Replace it with a client certificate from a CA that the store trusts.",
    )


def unsupported_key(certificate: str, kind: str) -> Refusal:
    return Refusal(
        f"cannot use TLS with etcd: {certificate} has an {kind} key, which is not supported",
        hint=f"Issue it again with an RSA, ECDSA P-256 or ECDSA P-384 key. {NO_RESTART}",
    )


def server_certificate_expired(server: str) -> Refusal:
    return Refusal(
        f"the certificate of the cluster store's server {server}, or of its CA, has expired",
        hint=f"Renew it on the server, and a CA's also in {CA}; or correct this host's clock. {NO_RESTART}",
    )


def server_certificate_rejected(server: str, why: str) -> Refusal:
    return Refusal(
        f"cannot verify the certificate of the cluster store's server {server}: {why}",
        hint=f"It must name the server as --cluster-store does, and come from a CA in {CA}.",
    )
