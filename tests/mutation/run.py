"""Mutation testing of the code behind docs/security.md, and of the code that decides where tasks run.

It fails on a survivor that survivors.toml lacks.

mutmut supplies the operators. Its runner does not fit: it derives module names from paths, which is wrong
for our seven roots, and it skips properties and constants, such as the firewall guard. Here pytest collects
once, and each mutant runs in a fork, against the tests that reach its statement, until one fails.
"""

import argparse
import importlib.util
import json
import os
import resource
import signal
import sys
import tempfile
import threading
import time
import tomllib
import traceback
from collections import Counter
from functools import partial
from pathlib import Path

import pytest
from hypothesis import Phase, given, settings, strategies
from hypothesis.internal.conjecture import providers
from tests.mutation import patching
from tests.mutation.mutants import mutants_of

HERE = Path(__file__).parent
SCOPE = tomllib.loads((HERE / "scope.toml").read_text())
KILLERS = Path("out/mutation-killers.json")
"""The test that killed each mutant. The next run tries that test first."""
_MEMORY_BYTES = 2 << 30
_FAILED, _BROKEN = 1, 2


def in_fork(function):
    """Call `function(report)` in a child process. Return its exit code and the values that it reported."""
    reading, writing = os.pipe()
    if not (pid := os.fork()):
        try:
            resource.setrlimit(resource.RLIMIT_DATA, (_MEMORY_BYTES, _MEMORY_BYTES))
            with open(writing, "w") as pipe:
                function(lambda value: print(json.dumps(value), file=pipe, flush=True))
            os._exit(0)
        except BaseException:
            traceback.print_exc()
            os._exit(_BROKEN)
    os.close(writing)
    with open(reading) as pipe:
        values = [json.loads(line) for line in pipe]
    return os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1]), values


def trace(module, items, report):
    """Report the CPU time of each test, and the lines of the module that it runs."""
    lines, file = set(), module.__file__

    def on_line(frame, _event, _argument):
        lines.add(frame.f_lineno)
        return on_line

    def on_call(frame, _event, _argument):
        return on_line if frame.f_code.co_filename == file else None

    threading.settrace(on_call)
    sys.settrace(on_call)
    for item, following in zip(items, [*items[1:], None], strict=True):
        lines.clear()
        patching.clear_caches(module)
        start = time.process_time()
        item.ihook.pytest_runtest_protocol(item=item, nextitem=following)
        report((time.process_time() - start, list(lines)))


def try_mutant(module, mutant, items, seconds, report):
    """Run the tests on a mutant, and report the name of each before it starts."""
    try:
        patching.install(module, mutant)
    except Exception as error:
        if mutant.function or isinstance(error, SyntaxError):
            raise
        report("import")
        os._exit(_FAILED)
    for item, following in zip(items, [*items[1:], None], strict=False):
        report(item.nodeid)
        signal.setitimer(signal.ITIMER_PROF, 2 + 3 * seconds[item])  # CPU time, so load kills no mutant
        item.ihook.pytest_runtest_protocol(item=item, nextitem=following)


class Mutation:
    """A pytest plugin that replaces the test loop."""

    def __init__(self, scope, resume):
        self.scope, self.resume = scope, resume
        self.accepted = tomllib.loads((HERE / "survivors.toml").read_text())
        self.killers = json.loads(KILLERS.read_text()) if KILLERS.exists() else {}

    @pytest.hookimpl(trylast=True)
    def pytest_sessionstart(self):
        phases = (Phase.explicit, Phase.generate)  # one failure is enough, so nothing is shrunk
        settings.register_profile(
            "mutation", settings.default, phases=phases, max_examples=20, report_multiple_bugs=False
        )
        settings.load_profile("mutation")
        # Hypothesis draws constants from all imported modules, so any edit could change a verdict.
        providers._get_local_constants = lambda: providers._local_constants
        given(strategies.text())(lambda _: None)()  # loads its tables once, instead of in each fork

    @pytest.hookimpl(tryfirst=True)
    def pytest_runtest_makereport(self, call):
        if call.excinfo:
            os._exit(_FAILED)

    @pytest.hookimpl(tryfirst=True)
    def pytest_report_teststatus(self):
        return "", "", ""

    def pytest_runtestloop(self, session):
        if session.testsfailed:
            return  # pytest reports the collection errors
        total = Counter()
        for name, paths in self.scope.items():
            items = [each for each in session.items if each.nodeid.startswith(tuple(paths))]
            start = sum(os.times()[:4])
            counts = self.judge(name, items)
            print(f"{name}: {summary(counts)}, {sum(os.times()[:4]) - start:.0f} CPU seconds", flush=True)
            KILLERS.write_text(json.dumps(self.killers, indent=1))
            total += counts
        pytest.exit(summary(total), 1 if total["unexplained"] or total["stale"] else 0)

    def judge(self, name, items):
        """Print a module's unexplained survivors and stale reasons, and return the counts."""
        module = importlib.import_module(f"swarmnet.{name}")
        mutants = list(mutants_of(Path(module.__file__).read_text(), SCOPE["only"].get(name)))
        accepted = {each for group in self.accepted.get(name, ()) for each in group["mutants"]}
        killers = self.killers.setdefault(name, {})
        settled = accepted | killers.keys() if self.resume else ()
        if pending := [each for each in mutants if each.name not in settled]:
            find_killers(module, pending, items, killers)
        survivors = {each.name: each for each in mutants if each.name not in killers}
        unexplained = [each for each in survivors.values() if each.name not in accepted]
        for each in unexplained:
            print(f"  survived, line {each.lines.start}: {each.name}")
        for each in (stale := sorted(accepted - survivors.keys())):
            print(f"  killed or gone, so remove it from survivors.toml: {each}")
        return Counter(
            mutants=len(mutants), survivors=len(survivors), unexplained=len(unexplained), stale=len(stale)
        )


def find_killers(module, mutants, items, killers):
    """Record in `killers` a test that fails for each mutant, and delete the entries of survivors."""
    code, traced = in_fork(partial(trace, module, items))
    if code:
        pytest.exit(f"{items[len(traced)].nodeid} fails without a mutant: fix it first", _BROKEN)
    seconds = {item: spent for item, (spent, _) in zip(items, traced, strict=True)}
    lines = {item: set(reached) for item, (_, reached) in zip(items, traced, strict=True)}
    kills = Counter()
    for mutant in mutants:
        last = killers.pop(mutant.name, None)
        tests = [each for each in items if not mutant.function or not lines[each].isdisjoint(mutant.lines)]
        tests.sort(key=lambda e: (e.nodeid != last, seconds[e] / (1 + 10 * kills[mutant.function, e.nodeid])))
        code, started = in_fork(partial(try_mutant, module, mutant, tests, seconds))
        if code in (_FAILED, -signal.SIGPROF):
            killers[mutant.name] = started[-1]
            kills[mutant.function, started[-1]] += 1
        elif code:
            pytest.exit(f"cannot test {mutant.name}: its process ended with {code}", _BROKEN)


def modules_in(name):
    """Return the name of a module, or those of all modules in a package."""
    if (folders := importlib.util.find_spec(f"swarmnet.{name}").submodule_search_locations) is None:
        return [name]
    files = (file.relative_to(folder) for folder in folders for file in Path(folder).rglob("[!_]*.py"))
    return sorted(".".join((name, *file.with_suffix("").parts)) for file in files)


def summary(counts):
    return ", ".join(f"{counts[each]} {each}" for each in ("mutants", "survivors", "unexplained", "stale"))


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("modules", nargs="*", default=[""], help="parts of the names in scope.toml")
    parser.add_argument("--resume", action="store_true", help="skip accepted and previously killed mutants")
    arguments = parser.parse_args()
    scope = {
        name: [f"tests/{each}" for each in paths]
        for listed, paths in SCOPE["tests"].items()
        for name in modules_in(listed)
        if any(each in name for each in arguments.modules)
    }
    if not scope:
        parser.error("no module in tests/mutation/scope.toml has such a name")
    KILLERS.parent.mkdir(exist_ok=True)
    paths = sorted({each.partition("::")[0] for paths in scope.values() for each in paths})
    options = ["-qq", "--assert=plain", "--timeout=60", "-pno:cacheprovider", "-pno:xdist"]
    options += ["--noconftest", "-ptests.conftest"]  # unit/conftest.py would import all daemons in each fork
    with tempfile.TemporaryDirectory() as folder:
        options += [f"--basetemp={folder}/t", "-m", "not (slow or extended or root)"]
        return pytest.main([*options, *paths], plugins=[Mutation(scope, arguments.resume)])


if __name__ == "__main__":
    sys.exit(main())
