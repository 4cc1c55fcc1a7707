"""The project's build backend: hatchling's, after a download of the dashboard's libraries.

A build hook cannot do that, because HATCH_BUILD_NO_HOOKS=1 must skip only the compiling.
"""

import sys
from collections.abc import Callable
from typing import Any

from fetch_libraries import FetchError, fetch
from hatchling import build
from hatchling.build import *  # noqa: F403


def _with_libraries(builder: Callable[..., str]) -> Callable[..., str]:
    def fetch_and_build(*arguments: Any, **options: Any) -> str:
        try:
            fetch()
        except FetchError as error:
            print(f"swarmnet: without the dashboard: {error}", file=sys.stderr)
        return builder(*arguments, **options)

    return fetch_and_build


build_editable = _with_libraries(build.build_editable)
build_sdist = _with_libraries(build.build_sdist)
build_wheel = _with_libraries(build.build_wheel)
