"""The domains under which anyone can get a name, according to the Public Suffix List."""

from contextlib import suppress
from functools import cache
from importlib.resources import files

from publicsuffixlist import PublicSuffixList


def is_shared(domain: str) -> bool:
    """Report whether `*.DOMAIN` may match the names of unrelated owners.

    That holds for a public suffix (co.uk) and for the domains above one (amazonaws.com). It also holds below
    a provider's suffix, where the list does not say who assigns names (storage.googleapis.com).
    """
    suffixes, registries, parents = _lists()
    with suppress(UnicodeError):
        domain = domain.encode().decode("idna")
    suffix = suffixes.publicsuffix(domain)
    return domain in parents or domain == suffix or suffix != registries.publicsuffix(domain)


@cache
def _lists() -> tuple[PublicSuffixList, PublicSuffixList, frozenset[str]]:
    """Return all public suffixes, those of registries alone, and the domains above any suffix."""
    lines = (files("publicsuffixlist") / "public_suffix_list.dat").read_text("utf-8").splitlines()
    suffixes, registries = (
        PublicSuffixList(lines, accept_unknown=False, accept_encoded_idn=False, only_icann=each)
        for each in (False, True)
    )
    rules = (each.split(".") for each in lines if not each.startswith("//"))
    parents = frozenset(".".join(labels[start:]) for labels in rules for start in range(1, len(labels)))
    return suffixes, registries, parents
