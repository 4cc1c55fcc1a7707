"""Usage: sbom.py PREFIX RUNTIME VERSION

Write PREFIX/sbom.cdx.json, a CycloneDX list of the bundled components, and print their licences in SPDX.
RUNTIME is the directory that `runtime.py bundle` filled.
"""

import json
import re
import sys
from collections.abc import Iterator
from importlib.metadata import Distribution, distributions
from pathlib import Path
from typing import Any, Final, TypeAlias
from urllib.parse import quote

Component: TypeAlias = dict[str, Any]

CPE_NAMES: Final = {
    "bzip2": "bzip:bzip2",
    "libexpat": "libexpat_project:libexpat",
    "libffi": "libffi_project:libffi",
    "liblzma": "tukaani:xz",
    "libsqlite": "sqlite:sqlite",
    "libzlib": "zlib:zlib",
    "openssl": "openssl:openssl",
    "python": "python:python",
    "zstd": "facebook:zstandard",
}
"""Scanners know C libraries by their vendor and product in the NVD, and not by a package URL."""
SPDX_NAMES: Final = {
    **{
        name: name
        for name in ("Apache-2.0", "Apache-2.0 AND MIT", "BSD-3-Clause", "MIT", "MPL-2.0", "PSF-2.0")
    },
    **dict.fromkeys(("Apache 2", "Apache 2.0", "Apache License 2.0"), "Apache-2.0"),
    "3-Clause BSD License": "BSD-3-Clause",
    "MIT License": "MIT",
}
"""The licence names of libraries that declare no SPDX expression."""


def describe(kind: str, name: str, version: str, licence: str) -> Component:
    purl = f"pkg:{kind}/{quote(name)}@{version}"
    component: Component = {
        "type": "library",
        "bom-ref": purl,
        "name": name,
        "version": version,
        "purl": purl,
    }
    if kind != "pypi" and name in CPE_NAMES:
        component["cpe"] = f"cpe:2.3:a:{CPE_NAMES[name]}:{version}:*:*:*:*:*:*:*"
    return component | {"licenses": [{"expression": licence}]}


def list_runtime(runtime: Path) -> Iterator[Component]:
    for path in runtime.glob("conda-meta/*.json"):
        unpacked = Path(json.loads(path.read_text())["extracted_package_dir"])
        index = json.loads((unpacked / "info/index.json").read_text())
        yield describe("conda", index["name"], index["version"], index["license"])


def find_licence(library: Distribution) -> str:
    metadata = library.metadata
    if expression := metadata.get("License-Expression"):
        return expression
    classes = (each for each in metadata.get_all("Classifier", []) if each.startswith("License"))
    names = [metadata.get("License", ""), *(each.rpartition(" :: ")[2] for each in classes)]
    for name in names:
        if name in SPDX_NAMES:
            return SPDX_NAMES[name]
    sys.exit(f"{library.name} has an unknown licence: add one of {names} to SPDX_NAMES in {__file__}")


def list_linked(library: Distribution) -> Iterator[Component]:
    """Yield the components that a wheel declares in its own SBOMs (PEP 770), such as a second OpenSSL."""
    for file in library.files or ():
        if file.match("*.dist-info/sboms/*.json"):
            for each in json.loads(file.read_text()).get("components", ()):
                kept = {
                    key: each[key] for key in ("type", "name", "version", "purl", "licenses") if key in each
                }
                if each.get("purl", "").startswith("pkg:generic/") and each["name"] in CPE_NAMES:
                    kept["cpe"] = describe("generic", each["name"], each["version"], "")["cpe"]
                yield kept


def list_libraries(prefix: Path) -> Iterator[Component]:
    for library in distributions(path=[str(each) for each in prefix.glob("lib/python*/site-packages")]):
        name = re.sub(r"[-_.]+", "-", library.name).lower()
        component = describe("pypi", name, library.version, find_licence(library))
        yield component | ({"components": linked} if (linked := list(list_linked(library))) else {})


def list_dashboard() -> Iterator[Component]:
    """Yield the npm packages that the dashboard's page loads."""
    lock = json.loads((Path(__file__).parents[1] / "cli/dashboard/package-lock.json").read_text())
    for path, each in lock["packages"].items():
        if path and not each.get("dev"):
            yield describe("npm", path.rpartition("node_modules/")[2], each["version"], each["license"])


def join_licences(components: list[Component]) -> str:
    terms: set[str] = set()
    for expression in (each["licenses"][0]["expression"] for each in components):
        terms.update([f"({expression})"] if " OR " in expression else expression.split(" AND "))
    return " AND ".join(sorted(terms))


def main(prefix: str, runtime: str, version: str) -> None:
    product = describe("generic", "swarmnet", version, "Apache-2.0") | {"type": "application"}
    components = sorted(
        [*list_runtime(Path(runtime)), *list_libraries(Path(prefix)), *list_dashboard()],
        key=lambda e: e["purl"],
    )
    document = {
        "bomFormat": "CycloneDX",
        "specVersion": "1.5",
        "version": 1,
        "metadata": {"component": product},
        "components": components,
    }
    Path(prefix, "sbom.cdx.json").write_text(json.dumps(document, indent=2) + "\n")
    sys.stdout.write(join_licences([product, *components]) + "\n")


if __name__ == "__main__":
    main(*sys.argv[1:])
