"""Changes to the test's own store, by someone who can write to it but lacks the key file."""

import random
from collections.abc import Mapping

from swarmnet.api.v1 import shared_pb2 as shared

Records = Mapping[str, bytes]


def of_kind(records: Records, kind: str) -> list[str]:
    return sorted(each for each in records if each.partition("/")[0] == kind)


def deleted(records: Records, choice: str, kind: str = "") -> dict[str, None]:
    """Select one key of a kind, or else about half of all keys."""
    rng = random.Random(choice)
    keys = [rng.choice(of_kind(records, kind))] if kind else rng.sample(sorted(records), len(records) // 2)
    return dict.fromkeys(keys)


def forged(records: Records, kind: str, choice: str, elsewhere: str) -> dict[str, bytes]:
    """Return a well-formed record that would redirect or stop traffic if a host believed it."""
    rng = random.Random(choice)
    key = rng.choice(of_kind(records, kind))
    if kind == "hosts":
        record = shared.SharedHost.FromString(records[key])
        record.data_path_address = elsewhere
        record.stamp += 1
    elif kind == "endpoints":
        record = shared.SharedEndpoint.FromString(records[key])
        hosts = [shared.SharedHost.FromString(records[each]).id for each in of_kind(records, "hosts")]
        record.task.node_id = rng.choice([each for each in hosts if each != record.task.node_id])
        record.stamp += 1000
        record.task.attachments[0].names[:] = ["db", "web"]
    elif kind == "keys":
        record = shared.SharedKeys.FromString(records[key])
        record.sealed = rng.randbytes(len(record.sealed))
    else:
        record = shared.SharedNetworks.FromString(records[key])
        record.revision += 1
        record.networks[0].encrypted = False
        record.networks[0].vni += 1
    return {key: record.SerializeToString()}


def replayed(records: Records, history: list[tuple[str, bytes]], kind: str, choice: str) -> dict[str, bytes]:
    """Return a record that the hosts once wrote: an outdated one if there is any."""
    earlier = [(key, value) for key, value in history if key.partition("/")[0] == kind]
    outdated = [(key, value) for key, value in earlier if records.get(key) != value]
    return dict([random.Random(choice).choice(outdated or earlier)])
