"""The manual's site: how code blocks are rendered, and the check for resources on other hosts."""

from pathlib import Path
from xml.etree import ElementTree

import pytest
from docs.build import remote_resources
from markdown import markdown


def render(page: str) -> ElementTree.Element:
    extensions = ["pymdownx.highlight", "pymdownx.superfences", "docs.theme.extension:Manual"]
    return ElementTree.fromstring(f"<body>{markdown(page, extensions=extensions)}</body>")


def parts(element: ElementTree.Element) -> list[tuple[str, str]]:
    """Return the kind and text of each part. The theme gives `code` a copy button, and `samp` none."""
    return [(pre[-1].tag, "".join(pre.itertext())) for pre in element.iter("pre")]


def test_commands_are_copied_without_prompts_or_output() -> None:
    page = render(r"""
    $ swarmnet service create --name web \
        nginx >id && echo "<ok> &amp;"
    <ok> &amp;
    lab# swarmnet service rm web
    lab# swarmnet node ls
    ID   HOSTNAME

    # not a prompt
""")

    assert parts(page) == [
        ("code", 'swarmnet service create --name web \\\n    nginx >id && echo "<ok> &amp;"'),
        ("samp", "<ok> &amp;"),
        ("code", "swarmnet service rm web"),
        ("code", "swarmnet node ls"),
        ("samp", "ID   HOSTNAME\n\n# not a prompt"),
    ]
    assert [code.get("data-prompt") for code in page.iter("code")] == ["$", "lab#", "lab#"]


@pytest.mark.parametrize(
    ("kind", "text"),
    [
        ("code", "swarmnet node promote w1    # on a manager\nswarmnet status"),
        ("code", ".venv/bin/swarmnet lab shell"),
        ("code", "(umask 077; swarmnet exec db.1 pg_dumpall >dump)"),
        ("code", 'SWARMNET_WORKER_OPTIONS="--advertise-addr 192.0.2.1"'),
        ("code", "[Service]\nWatchdogSec=2min"),
        ("samp", "Warning: w2 is down"),
        ("samp", "web.1: restarted 2 times without a leader"),
        ("samp", "problem  paths  packet loss between w2 and 2 other hosts"),
        ("samp", "signing key   HKDF(private boot key)"),
    ],
)
def test_block_without_prompts_is_copied_unless_it_is_output_or_a_layout(kind: str, text: str) -> None:
    page = render("".join(f"    {line}\n" for line in text.splitlines()))

    assert parts(page) == [(kind, text)]


@pytest.mark.parametrize(("marker", "indent"), [("1. ", 7), ("1. ", 8), ("- ", 6)])
def test_block_stays_in_its_list_item(marker: str, indent: int) -> None:
    block = f"{' ' * indent}$ swarmnet key ls\n{' ' * indent}- none\n"
    page = render(f"{marker}First:\n\n{block}\n{' ' * len(marker)}More.\n\n{marker}Second.\n\nAfter.\n")

    (first, second), after = page
    assert parts(first) == [("code", "swarmnet key ls"), ("samp", "- none")]
    assert [each[-1].text for each in (first, second)] == ["More.", "Second."]
    assert after.text == "After."


@pytest.mark.parametrize(
    ("name", "text"),
    [
        ("page.html", '<script defer src="https://cdn.example/shim"></script>'),
        ("page.html", '<link rel="stylesheet"\n href="//fonts.example/css">'),
        ("page.html", '<a href="https://git.example/repository" class="md-source">'),
        ("style.css", "@font-face{src:url('https://fonts.example/a.woff2')}"),
        ("style.css", '@import "https://fonts.example/css";'),
        ("diagram.svg", '<image href="http://images.example/a.png"/>'),
    ],
)
def test_resource_on_another_host_is_reported(tmp_path: Path, name: str, text: str) -> None:
    (tmp_path / name).write_text(text)

    assert [message.partition(":")[0] for message in remote_resources(tmp_path)] == [name]


def test_links_and_local_resources_are_not_reported(tmp_path: Path) -> None:
    (tmp_path / "page.html").write_text(
        '<a href="https://example.org"><img src="images/a.svg"></a><svg xmlns="http://www.w3.org/2000/svg"/>'
    )

    assert list(remote_resources(tmp_path)) == []
