"""Mutation testing of the code behind docs/security.md, and of the code that decides where tasks run.

It fails on a survivor that neither survivors.toml explains nor untested.toml lists.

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


def trace(modules, items, report):
    """Report each test's CPU time, the lines that it runs in these modules, and the CLI code it imports."""
    lines, imported = {each.__file__: set() for each in modules}, set(sys.modules)

    def on_line(frame, _event, _argument):
        lines[frame.f_code.co_filename].add(frame.f_lineno)
        return on_line

    def on_call(frame, _event, _argument):
        return on_line if frame.f_code.co_filename in lines else None

    threading.settrace(on_call)
    sys.settrace(on_call)
    for item, following in zip(items, [*items[1:], None], strict=True):
        for module in modules:
            lines[module.__file__].clear()
            patching.clear_caches(module)
        start = time.process_time()
        item.ihook.pytest_runtest_protocol(item=item, nextitem=following)
        spent, new = time.process_time() - start, sys.modules.keys() - imported
        imported |= new
        commands = sorted(each for each in new if each.startswith("swarmnet.cli."))
        report((spent, {file: list(reached) for file, reached in lines.items()}, commands))


def measure(names, items):
    """Return the CPU time of each test, and the lines that it runs, by file."""
    modules = [importlib.import_module(f"swarmnet.{each}") for each in names]
    code, traced = in_fork(partial(trace, modules, items))
    if code:
        pytest.exit(f"{items[len(traced)].nodeid} fails without a mutant: fix it first", _BROKEN)
    seconds, lines = {}, {}
    for item, (spent, reached, commands) in zip(items, traced, strict=True):
        seconds[item], lines[item] = spent, reached
        for each in commands:  # or each fork would import them again
            importlib.import_module(each)
    return seconds, lines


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

    def __init__(self, scope, resume, tries_untested):
        self.scope, self.resume, self.tries_untested = scope, resume, tries_untested
        self.measured = {}
        self.untested = tomllib.loads((HERE / "untested.toml").read_text())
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
        total, fast = Counter(), list(filter(is_fast, session.items))
        for name, paths in self.scope.items():
            items = [each for each in fast if each.nodeid.startswith(tuple(paths))]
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
        untested = set(self.untested.get(name, ()))
        settled = accepted | killers.keys() if self.resume else set()
        settled |= set() if self.tries_untested else untested - killers.keys()
        if pending := [each for each in mutants if each.name not in settled]:
            find_killers(module, pending, *self.measure_once(name, items), killers)
        survivors = {each.name: each for each in mutants if each.name not in killers}
        unexplained = [each for each in survivors.values() if each.name not in accepted | untested]
        for each in unexplained:
            print(f"  survived, line {each.lines.start}: {each.name}")
        for each in (stale := sorted((accepted | untested) - survivors.keys())):
            file = "survivors.toml" if each in accepted else "untested.toml"
            print(f"  killed or gone, so remove it from {file}: {each}")
        return Counter(
            mutants=len(mutants),
            killed=len(mutants) - len(survivors),
            explained=len(accepted & survivors.keys()),
            untested=len(untested & survivors.keys()),
            unexplained=len(unexplained),
            stale=len(stale),
        )

    def measure_once(self, name, items):
        """Measure a module's tests in one run for all modules that have the same tests."""
        names = tuple(each for each, paths in self.scope.items() if paths == self.scope[name])
        if names not in self.measured:
            self.measured[names] = measure(names, items)
        return self.measured[names]


def is_fast(item):
    return not item.get_closest_marker("slow") or item.nodeid.startswith(
        tuple(f"tests/{each}" for each in SCOPE["despite_slow"])
    )


def find_killers(module, mutants, seconds, reached, killers):
    """Record in `killers` a test that fails for each mutant, and delete the entries of survivors."""
    lines = {item: set(files[module.__file__]) for item, files in reached.items()}
    kills = Counter()
    for mutant in mutants:
        last = killers.pop(mutant.name, None)
        tests = [each for each in lines if not mutant.function or not lines[each].isdisjoint(mutant.lines)]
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
    kinds = "mutants", "killed", "explained", "untested", "unexplained", "stale"
    return ", ".join(f"{counts[each]} {each}" for each in kinds)


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("modules", nargs="*", default=[""], help="parts of the names in scope.toml")
    parser.add_argument("--resume", action="store_true", help="skip accepted and previously killed mutants")
    parser.add_argument("--untested", action="store_true", help="also try the mutants in untested.toml")
    arguments = parser.parse_args()
    scope = {
        name: [f"tests/{each}" for each in (SCOPE["tests"][paths] if isinstance(paths, str) else paths)]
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
        options += [f"--basetemp={folder}/t", "-m", "not (extended or root)"]
        return pytest.main(
            [*options, *paths], plugins=[Mutation(scope, arguments.resume, arguments.untested)]
        )


if __name__ == "__main__":
    sys.exit(main())
