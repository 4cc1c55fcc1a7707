"""Record every assignment that a lab's managers send, before encryption. Enabled through PYTHONPATH.

$SWARMNET_TEST_RECORD holds one file per node: serialized Assignments, each prefixed by its length (u32).
"""

import os
import struct
import sys

if any(argument.endswith("swarmnet-manager") for argument in sys.orig_argv):
    from swarmnet.api.v1 import dispatcher_pb2
    from swarmnet.manager.dispatcher.assignment import NodeAssignment
    from swarmnet.manager.dispatcher.session import WorkerSession, message_of

    _original = WorkerSession._next_assignment

    def _recorded(
        session: WorkerSession, assignment: NodeAssignment, tag: int
    ) -> dispatcher_pb2.ManagerMessage:
        whole = message_of(assignment, None).assignment
        whole.keys.extend(dispatcher_pb2.Keys.FromString(assignment.keys.reveal()).scopes)
        raw = whole.SerializeToString()
        with open(os.path.join(os.environ["SWARMNET_TEST_RECORD"], session.node_id), "ab") as file:
            file.write(struct.pack("!I", len(raw)) + raw)
        return _original(session, assignment, tag)

    WorkerSession._next_assignment = _recorded  # type: ignore[method-assign,assignment]
