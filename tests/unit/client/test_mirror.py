"""The local copy of objects that `follow` yields."""

from swarmnet.api.v1 import control_pb2 as control
from swarmnet.api.v1 import types_pb2 as types
from swarmnet.client.mirror import Mirror

Event = control.WatchEvent


def network(id_, version):
    return types.Network(meta=types.Meta(id=id_, version=version))


def listed(*networks):
    mirror = Mirror([control.OBJECT_KIND_NETWORK])
    mirror.load([control.ListNetworksResponse(networks=networks)])
    return mirror


def test_events_that_are_older_than_the_list_change_nothing():
    mirror = listed(network("a", 7))
    assert not mirror.apply(Event(action=Event.UPDATED, network=network("a", 6), index=6))
    assert not mirror.apply(Event(action=Event.REMOVED, network=network("gone", 2), index=7))
    assert mirror.networks == {"a": network("a", 7)}


def test_a_change_of_several_objects_appears_at_once():
    mirror = listed(network("a", 7))
    assert not mirror.apply(Event(action=Event.REMOVED, network=network("a", 7)))
    assert list(mirror.networks) == ["a"]
    assert mirror.apply(Event(action=Event.CREATED, network=network("b", 8), index=8))
    assert (list(mirror.networks), len(mirror.changes)) == (["b"], 2)


def test_a_new_listing_drops_what_was_removed_unseen():
    mirror = listed(network("a", 7))
    mirror.apply(Event(action=Event.CREATED, network=network("half", 8)))
    mirror.load([control.ListNetworksResponse(networks=[network("b", 9)])])
    assert mirror.apply(Event(action=Event.UPDATED, network=network("b", 10), index=10))
    assert mirror.networks == {"b": network("b", 10)}
