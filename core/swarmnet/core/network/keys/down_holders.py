"""The wording of a down holder's standing. The CLI reads this without loading the state machine."""

from google.protobuf.timestamp_pb2 import Timestamp

from swarmnet.api.v1 import control_pb2 as control


def describe_standing(holder: control.DownHolder, network: str) -> str:
    """Return what the key of an encrypted network means for a down node, to follow "w2 is down and"."""
    if holder.cut_off:
        return f"cut off from {network}, whose key was rotated meanwhile"
    if not holder.HasField("keeps_until"):
        return f"losing the key of {network}, which is being rotated"
    until = Timestamp(seconds=holder.keeps_until.seconds).ToJsonString()
    return f"keeping the key of {network} until about {until}"


def urgency(holder: control.DownHolder) -> tuple[bool, int]:
    """Return a sort key that puts cut-off holders first, and then those that lose their key soonest."""
    return not holder.cut_off, holder.keeps_until.seconds
