"""No product code outside `compat` and `migrations` decides by a message's wording. Use a reason code."""

import ast
import re
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[3]
MESSAGE = re.compile(
    r"(.*\.(message|error|hint|strerror|postponed|eviction_wait|details\(\))|.*stderr"
    r"|(.*_)?(message|details|hint|warning|why)|error|(?!error\.|info\.).*\.(again_)?reason"
    r"|reason|output|(str|repr)\((.*error|exc|cause|refusal)\)|.*\['(Error|Err|Message)'\])"
    r"(\.(lower|casefold|strip|decode)\(.*\))*"
)
CONSTANT = re.compile(r"(\w+\.)*_?[A-Z][A-Z0-9_]+|\w+_message\(.*\)")
ENUM_MEMBER = re.compile(r"(types|[A-Z]\w+)\.\w+")
SEARCHES = {"startswith", "endswith", "find", "rfind", "index", "count"}
REGEX_SEARCHES = {"search", "match", "fullmatch", "findall", "finditer"}
NO_DECISION_BY_WORDING = {
    ("cli/lab/demo/attacks.py", "expected in output"): "the demo checks the wording itself",
    ("cli/lab/demo/attacks.py", "'service create' in output"): "the same",
    ("core/store/events.py", "facts.reason in _MANAGERS_REASONS"): "a set of KeyReason codes",
    ("manager/raft/guard.py", "'prevLogIdx' in message"): "a Raft message is a dict",
    ("manager/raft/transport/codec.py", "'prevLogIdx' in message"): "the same",
    ("manager/raft/transport/codec.py", "'transmission' in message"): "the same",
    ("manager/control/node_queries/progress.py", "reason not in self._FINAL_REASONS"): (
        "the object's own constants, which never left the process"
    ),
}


def is_message(node):
    if isinstance(node, ast.BoolOp):
        return any(map(is_message, node.values))
    return bool(MESSAGE.fullmatch(ast.unparse(node.target if isinstance(node, ast.NamedExpr) else node)))


def is_fixed_text(node):
    if isinstance(node, ast.Tuple | ast.Set | ast.List):
        return any(map(is_fixed_text, node.elts))
    if isinstance(node, ast.Constant):
        return isinstance(node.value, str | bytes) and bool(node.value)
    source = ast.unparse(node)
    return isinstance(node, ast.JoinedStr) or (
        CONSTANT.fullmatch(source) and not ENUM_MEMBER.fullmatch(source)
    )


def matches_text(node):
    match node:
        case ast.Compare(ops=[ast.In() | ast.NotIn()], comparators=[right]) if is_message(right):
            return True
        case ast.Compare(left, [ast.In() | ast.NotIn() | ast.Eq() | ast.NotEq()], [right]):
            return any(is_message(a) and is_fixed_text(b) for a, b in ((left, right), (right, left)))
        case ast.Call(ast.Attribute(owner, method)) if method in SEARCHES:
            return is_message(owner)
        case ast.Call(ast.Attribute(_, method), arguments) if method in REGEX_SEARCHES:
            return any(map(is_message, arguments))
        case ast.Call(ast.Attribute(table, "get"), [key, *_]):
            return is_message(key) and is_fixed_text(table)
        case ast.Match(subject, cases) if is_message(subject):
            return any(
                isinstance(e.pattern, ast.MatchValue) and is_fixed_text(e.pattern.value) for e in cases
            )
    return False


def writes_reason_code(node):
    is_write = isinstance(node, ast.Attribute) and isinstance(node.ctx, ast.Store)
    return is_write and re.fullmatch(r"(node|task|changed)\.(message|absence|message_crc)", ast.unparse(node))


@pytest.mark.slow
def test_only_compat_matches_messages_and_each_reason_code_has_one_writer():
    matches, writers = set(), set()
    for root in ("core", "host", "client", "manager", "worker", "cli"):
        for path in (package := ROOT / root / "swarmnet").rglob("*.py"):
            name = path.relative_to(package)
            for node in ast.walk(ast.parse(path.read_text())):
                if matches_text(node) and {"compat", "migrations"}.isdisjoint(name.parts):
                    matches.add((str(name), ast.unparse(node)))
                if writes_reason_code(node):
                    writers.add(str(name))
    assert matches == set(NO_DECISION_BY_WORDING)
    assert writers == {"core/identity/node_status.py", "core/orchestrator/task_reasons.py"}


@pytest.mark.parametrize(
    "source",
    [
        "node.message == LEFT",
        "scope.reason in (SCHEDULED, 'node down')",
        "node.message == wording.NODE_LEFT",
        "each.message.startswith('refused: ')",
        "_UNKNOWN in answer.error",
        "error.message in _STATUS_BY_MESSAGE",
        "_STATUS_BY_MESSAGE.get(error.message)",
        "error.message == f'network {name} not found'",
        "any(each in str(error) for each in texts)",
        "'closed' in (call.details() or '')",
        "'closed' in details.lower()",
        "new.message not in ('', waiting_message(new.after))",
        "_TEMPORARY.search(output)",
        "(hint := hint_of(task)).startswith(PREFIX)",
        "sign in container['State']['Error']",
        "match error.message:\n case 'gone': pass",
    ],
)
def test_each_form_of_matching_is_found(source):
    assert any(map(matches_text, ast.walk(ast.parse(source))))
