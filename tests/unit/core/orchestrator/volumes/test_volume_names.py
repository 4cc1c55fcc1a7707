"""The names of a task's volumes on a node, and how a waiting slot lists its copies."""

import pytest
from tests.unit import local_raft as local

from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.orchestrator.slots.volumes import names, outcomes
from swarmnet.core.orchestrator.slots.volumes.copies import Copy
from swarmnet.core.orchestrator.slots.volumes.names import SlotName
from swarmnet.core.orchestrator.slots.volumes.renames import repository_of

NODE = local.node("w1", 1)
TASK = types.Task(meta={"id": "t"}, service_id="svc", slot=2, spec={"name": "db"})
SLOT = SlotName("db", 1)


def copy(name, node):
    return Copy(name, local.node(node, 1), [], set(), [])


def test_templates_in_a_mounts_source_and_options_are_filled_in():
    source = "{{.Service.Name}}-{{.Service.ID}}-{{.Task.ID}}-{{.Node.ID}}"
    mount = types.Mount(source=source, volume_options={"device": "/srv/{{.Task.Slot}}"})
    filled = types.Mount(source="db-svc-t-node-w1", volume_options={"device": "/srv/2"})
    assert names.location_on(mount, TASK, NODE) == names.location_on(filled, TASK, NODE)
    assert mount.source == source
    assert names.name_on("{{.Task.Slot}}", TASK, NODE) == "2"


@pytest.mark.parametrize("first_is_read", [True, False])
def test_volume_that_is_mounted_twice_is_written_if_either_mount_writes(first_is_read):
    mounts = [{"source": "data", "read_only": each} for each in (first_is_read, not first_is_read)]
    assert names.volumes_on(types.Task(spec={"mounts": mounts}), NODE) == {"data": True}


def test_name_depends_only_on_what_its_template_mentions():
    sources = "{{.Node.ID}}", "{{.Task.Slot}}", "a.Node.b.Task.Slot"
    assert list(map(names.depends_on_node, sources)) == [True, False, False]
    assert list(map(names.depends_on_slot, sources)) == [False, True, False]


def test_repository_has_neither_tag_nor_digest():
    for image in "host:5000/db", "host:5000/db:17", f"host:5000/db:17@sha256:{'0' * 64}":
        assert repository_of(types.ServiceSpec(image=image)) == "host:5000/db"


def test_choice_lists_the_nodes_of_each_volume():
    reason = outcomes.await_choice(SLOT, [copy("a", "w1"), copy("a", "w2"), copy("b", "w3")]).reason
    assert reason.endswith("a on w1, w2 and b on w3 with `swarmnet volume choose --node NODE VOLUME db.1`")


def test_wait_offers_a_choice_only_if_there_is_a_copy():
    offer = ". Or choose among a on w2 with `swarmnet volume choose --node NODE a db.1`"
    plain = outcomes.await_reports(SLOT, [NODE], []).reason
    assert plain.endswith("The slot waits until those nodes have connected or are removed")
    assert outcomes.await_reports(SLOT, [NODE], [copy("a", "w2")]).reason == plain + offer
