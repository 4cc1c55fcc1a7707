"""The parts of image names (https://github.com/distribution/reference)."""

from typing import Final

DOCKER_HUB: Final = "docker.io"
DOCKER_HUB_NAMES: Final = (DOCKER_HUB, "index.docker.io")
MANIFEST_TYPES: Final = (
    "application/vnd.oci.image.index.v1+json",
    "application/vnd.oci.image.manifest.v1+json",
    "application/vnd.docker.distribution.manifest.list.v2+json",
    "application/vnd.docker.distribution.manifest.v2+json",
)
"""The media types that a name can refer to."""


def registry_of(image: str) -> str:
    """Return the host and port of an image's registry.

    >>> registry_of("nginx:1"), registry_of("me/web"), registry_of("localhost/a"), registry_of("a.b:5000/a")
    ('docker.io', 'docker.io', 'localhost', 'a.b:5000')
    """
    first, slash, _ = image.partition("/")
    return first if slash and (first == "localhost" or "." in first or ":" in first) else DOCKER_HUB


def full_name(image: str) -> str:
    """Return the image's name including its registry.

    >>> full_name("nginx:1"), full_name("me/web"), full_name("localhost/web")
    ('docker.io/library/nginx:1', 'docker.io/me/web', 'localhost/web')
    """
    registry = registry_of(image)
    if image.startswith(f"{registry}/"):
        return image
    return f"{registry}/{image}" if "/" in image else f"{registry}/library/{image}"


def repository_and_reference(image: str) -> tuple[str, str]:
    """Return an image's path in its registry, and its digest or else its tag.

    >>> repository_and_reference("docker.io/nginx"), repository_and_reference("a.b:5000/c/d:1@sha256:00")
    (('library/nginx', 'latest'), ('c/d', 'sha256:00'))
    """
    name, _, digest = image.partition("@")
    registry = registry_of(name)
    repository, _, tag = name.removeprefix(f"{registry}/").partition(":")
    if registry in DOCKER_HUB_NAMES and "/" not in repository:
        repository = f"library/{repository}"
    return repository, digest or tag or "latest"


def repository_of(image: str) -> tuple[str, str]:
    """Return an image's registry and its path there, which are the same for all spellings of its name."""
    registry = registry_of(image)
    return DOCKER_HUB if registry in DOCKER_HUB_NAMES else registry, repository_and_reference(image)[0]


def without_reference(image: str) -> str:
    """Return an image's name without its tag and digest."""
    path, slash, last = image.partition("@")[0].rpartition("/")
    return path + slash + last.partition(":")[0]
