"""The seconds that the lines of a plan take, rounded from the logs of episodes on two cores."""

from typing import Final

_COMMAND_S: Final = 0.2
_SECONDS: Final = {
    2: ("settle", "start", "boot", "files rm", "network rm", "service exclude", "shutdown", "stack redeploy"),
    4: ("disk avoided", "disk heal"),
    5: ("node rejoin", "own dns", "service break", "service stall", "task sicken"),
    6: ("service crowd", "stack rename", "swarm unlock", "volume choose", "volume namesake"),
    7: ("check", "root rotate", "node demote", "trial clients", "task fail"),
    10: ("connections drain", "connections inherit", "disk named", "node maintain"),
    12: ("first packet", "node drain", "service evict", "service roll", "block esp", "service forward"),
    13: ("first connection", "service shrink", "address reuse"),
    15: ("service strand", "shutdown watched", "silent", "trial pacing", "trial placement"),
    20: ("node retire", "volume lose", "block", "node promote", "swarm restore", "renumber"),
    25: ("swarm restore-late", "connections judge", "task hang", "drain beside", "drain twice"),
    40: ("disk fill", "fence", "service hopeless"),
    70: ("loss named", "table fill", "node abandon", "unblock esp"),
}
_BY_VERB: Final = {verb: seconds for seconds, verbs in _SECONDS.items() for verb in verbs}


def cost_s(verb: str, *words: str) -> float:
    return float(words[0]) if verb == "wait" and words else _BY_VERB.get(verb, _COMMAND_S)
