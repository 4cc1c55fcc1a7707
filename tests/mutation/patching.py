"""Installation of a mutant in a process that has already imported the module. No file changes."""

import ast
import inspect
import sys
from types import CodeType


def install(module, mutant):
    """Replace the mutated function or constant, also for the modules that imported it."""
    tree = ast.parse(mutant.source)
    if mutant.function:
        _replace_function(module, tree, mutant.function)
    else:
        _replace_constants(module, tree, mutant.lines.start)
    clear_caches(module)


def clear_caches(module):
    """Forget the results of the module's cached functions, so that their code runs again."""
    for each in vars(module).values():
        if hasattr(each, "cache_clear"):
            each.cache_clear()


def _evaluate(module, node):
    return eval(compile(ast.Expression(node), module.__file__, "eval"), vars(module))


def _codes(code):
    for each in code.co_consts:
        if isinstance(each, CodeType):
            yield each
            yield from _codes(each)


def _compile(module, tree, name, line):
    codes = _codes(compile(tree, module.__file__, "exec"))
    return next(each for each in codes if (each.co_firstlineno, each.co_name) == (line, name))


def _replace_function(module, tree, line):
    members = (each for top in tree.body for each in (top.body if isinstance(top, ast.ClassDef) else [top]))
    node = next(each for each in members if each.end_lineno >= line)
    code, found = _compile(module, tree, node.name, line), module
    for name in code.co_qualname.split("."):
        found = vars(found)[name]
    function = inspect.unwrap(getattr(found, "fget", None) or getattr(found, "func", found))
    if function.__code__.co_flags & ~code.co_flags & (inspect.CO_GENERATOR | inspect.CO_ASYNC_GENERATOR):
        node.body += ast.parse("if False: yield").body  # a generator stays one without its last yield
        code = _compile(module, tree, node.name, line)
    function.__code__ = code.replace(co_freevars=function.__code__.co_freevars)
    function.__defaults__ = tuple(_evaluate(module, each) for each in node.args.defaults)
    keywords = zip(node.args.kwonlyargs, node.args.kw_defaults, strict=True)
    function.__kwdefaults__ = {each.arg: _evaluate(module, default) for each, default in keywords if default}


def _replace_constants(module, tree, line):
    """Evaluate the constant on this line again, and those of its module that depend on it."""
    importers = [vars(each) for name, each in sys.modules.items() if name.startswith(("swarmnet.", "tests."))]
    changed = set()
    for node in (each for each in tree.body if isinstance(each, ast.AnnAssign)):
        if node.lineno == line or any(getattr(each, "id", "") in changed for each in ast.walk(node.value)):
            name = node.target.id
            old, new = vars(module)[name], _evaluate(module, node.value)
            changed.add(name)
            for namespace in [vars(module)] if name.startswith("_") else importers:
                if namespace.get(name) is old:
                    namespace[name] = new
