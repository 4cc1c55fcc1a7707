"""Which records of the cluster store a host believes, and which deletions.

A store can lose keys, go back to a backup, or be written by someone else. So only an explicit act removes a
record, and that act leaves evidence before it deletes the key:

    an endpoint ends            its host renews the list of endpoints in its own record
    a silent host is freed      the table of networks lists that, with the last stamp that it covers
    a network is removed        the table of networks no longer has it

The same evidence refuses a record that is written again later. Hosts of releases before 0.8.0 leave none, so
their deletions are believed unless the table is lost too.
"""

from typing import TypeAlias

from swarmnet.api.v1 import shared_pb2 as shared
from swarmnet.core.network.kvstore.claims import Claim, claimant
from swarmnet.core.network.kvstore.contents import Contents
from swarmnet.core.network.kvstore.records import Record, network_in
from swarmnet.core.network.kvstore.sealing import is_earlier

_Stamped: TypeAlias = shared.SharedHost | Claim


def is_other_cluster(known: shared.SharedNetworks, stored: shared.SharedNetworks) -> bool:
    """Report whether a table of networks does not descend from the known one.

    A second switch to authentication was made by a host that had been shown a table without the first.
    """
    if known.authentication and stored.authentication not in ("", known.authentication):
        return True
    return known.cluster_id not in ("", stored.cluster_id)


def is_outdated(contents: Contents, key: str, record: Record) -> bool:
    """Report whether a record is an earlier version of a known one, as after a restore or a replay."""
    known = contents.records.get(key)
    if isinstance(record, shared.SharedNetworks) and isinstance(known, shared.SharedNetworks):
        return _age_order(record) < _age_order(known) or is_other_cluster(known, record)
    if isinstance(record, shared.SharedKeys) and isinstance(known, shared.SharedKeys):
        return is_earlier(record, known)  # an old key would repeat its ESP sequence numbers
    if isinstance(record, shared.SharedHost) and _is_older(record, contents.host_of(record.id)):
        return True
    # Also of another owner: the evidence that its record has ended may have expired. If the owners' clocks
    # differ instead, the known one writes its record again, and the other yields.
    return known is not None and _is_older(record, known) and not has_ended(contents, known)


def _is_older(record: Record, known: Record | None) -> bool:
    return isinstance(record, _Stamped) and isinstance(known, _Stamped) and 0 < record.stamp < known.stamp


def _age_order(table: shared.SharedNetworks) -> tuple[bool, int]:
    return bool(table.authentication), table.revision


def has_ended(contents: Contents, record: Record) -> bool:
    """Report whether there is evidence that a host's or an endpoint's record was removed on purpose."""
    if isinstance(record, shared.SharedHost):
        return 0 < record.stamp <= contents.freed.get((record.id, ""), 0)
    return isinstance(record, Claim) and _has_claim_ended(contents, record)


def _has_claim_ended(contents: Contents, claim: Claim) -> bool:
    holder = claimant(claim)
    host = contents.host_of(holder.host_id)
    is_of_older_release = not (claim.stamp if host is None else host.stamp)
    if is_of_older_release:
        return False
    freed_at = max(contents.freed.get(holder, -1), contents.freed.get((holder.host_id, ""), -1))
    is_released = host is not None and claim.stamp < host.listed_at and not contents.is_listed(holder)
    return is_released or claim.stamp <= freed_at


def is_in_use(contents: Contents, key: str, *, is_table_lost: bool) -> bool:
    """Report whether a known record must be kept and written back, although the store no longer has it."""
    record = contents.records.get(key)
    if record is None or has_ended(contents, record):
        return False
    match record:
        case shared.SharedNetworks():
            return True
        case shared.SharedKeys():
            return network_in(key) in contents.network_ids
        case shared.SharedHost():
            is_active = contents.is_present(record.id) or bool(contents.claims_of(record.id))
            return not _is_replaced(contents, record) and (bool(record.stamp) or is_active or is_table_lost)
        case shared.SharedEndpoint() | shared.SharedName():
            host = contents.host_of(claimant(record).host_id)
            if host is None or network_in(key) not in contents.network_ids:
                return False
            return bool(host.stamp) or is_table_lost
    return False  # it was bound to a lease


def _is_replaced(contents: Contents, host: shared.SharedHost) -> bool:
    """Report whether a host has registered under another index, or another host has its address."""
    others = (each for each in contents.hosts.values() if each is not host)
    return any(host.id == each.id or host.data_path_address == each.data_path_address for each in others)
