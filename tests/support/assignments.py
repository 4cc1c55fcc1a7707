"""Assignments as a worker sees them once it has decrypted their keys."""

from swarmnet.api.v1 import dispatcher_pb2 as dispatcher
from swarmnet.manager.dispatcher import session


def message_of(newest, known=None):
    message = session.message_of(newest, known)
    message.assignment.keys.extend(dispatcher.Keys.FromString(newest.keys.reveal()).scopes)
    return message
