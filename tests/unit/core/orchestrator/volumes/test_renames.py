"""When one service of a stack counts as another under a former name."""

import pytest
from tests.unit.core.orchestrator.volumes.tables import Swarm, table

from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.ids import STACK_LABEL
from swarmnet.core.orchestrator.slots.volumes.renames import is_alike, is_of_stack, is_renamed


@table("""
create s_old data
    # What the file says decides, and a listing outweighs an omission.
    create s_new data omitted=s_old image=pg        -> renamed
        update s_old listed=s_new                   -> unrelated
    create s_new data listed=s_old                  -> unrelated
        update s_old omitted=s_new                  -> unrelated
    create s_new data image=pg; update s_old omitted=s_new -> renamed
    create s_new data common-volume=data            -> unrelated
    # Without a word about the file, the same program in the same stack is a rename.
    create s_new data                               -> renamed
    create s_new data image=pg                      -> unrelated
create s_old image=pg:16; create s_new image=docker.io/library/pg:17 -> renamed
create t_old; create s_new                          -> unrelated
create old; create new                              -> unrelated
""")
def test_stack_file_or_else_the_program_tells_a_rename(steps, expected):
    old, new = sorted(Swarm(steps).state.all(types.Service), key=lambda each: "new" in each.spec.name)
    assert is_renamed(new, old) == (expected == "renamed")
    assert not is_renamed(new, new)


@pytest.mark.parametrize(
    ("spec", "expected"),
    [
        ({"env": ["B=2", "A=1"]}, True),
        ({"env": ["A=1"]}, False),
        ({"command": ["cron"]}, False),
        ({"entrypoint": ["sh"]}, False),
    ],
)
def test_program_is_the_image_the_command_and_the_environment(spec, expected):
    common = {"labels": {STACK_LABEL: "s"}, "image": "pg", "env": ["A=1", "B=2"]}
    old, new = types.Service(meta={"id": "old"}, spec=common), types.Service(spec=common | spec)
    assert is_renamed(new, old) == expected


@table("""
create old /srv /backups image=pg:16
    create new /backups image=pg:17                 -> alike
    create new /backups /srv /etc:ro image=mysql    -> alike
    create new /backups image=mysql                 -> different
    create new /backups /srv /logs image=mysql      -> different
create old /srv/{slot}; create new /srv/1 image=pg  -> alike
""")
def test_alike_services_have_one_repository_or_the_same_writable_mounts(steps, expected):
    assert is_alike(*Swarm(steps).state.all(types.Service)) == (expected == "alike")


@pytest.mark.parametrize(
    ("stack", "name", "expected"),
    [("s", "s_db", True), ("s", "st_db", False), ("s", "s", False), (None, "_db", False)],
)
def test_name_tells_the_stack_of_a_removed_service(stack, name, expected):
    assert is_of_stack(types.ServiceSpec(labels={STACK_LABEL: stack} if stack else {}), name) == expected
