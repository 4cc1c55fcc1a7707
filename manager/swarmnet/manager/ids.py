"""Random IDs for new objects."""

import secrets

from swarmnet.core.ids import make_id


def new_id() -> str:
    return make_id(secrets.token_bytes(16))
