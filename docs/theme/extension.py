"""A Python-Markdown extension that adapts the manual's pages, which are written for GitHub, to the site.

An indented code block names no language, so its form decides how it is shown:

- In a block with prompts, each command gets its own copy button, and the other lines are output.
- A block that starts with `[Section]` is a configuration file.
- A block whose first line looks like a command, and has no aligned columns, is a shell script.
- Any other block is output or a layout. It has neither highlighting nor a copy button.
"""

import html
import re
import textwrap
from collections.abc import Iterator
from typing import ClassVar, Final
from xml.etree.ElementTree import Element, SubElement

from markdown import Extension, Markdown
from markdown.preprocessors import Preprocessor
from markdown.treeprocessors import Treeprocessor
from pygments import highlight
from pygments.formatters.html import HtmlFormatter
from pygments.lexer import Lexer, RegexLexer, bygroups
from pygments.lexers.configs import IniLexer
from pygments.token import Comment, Keyword, Name, Operator, String, Text

_PROMPTED: Final = re.compile(r"^(\$|lab#) ((?:.*\\\n)*.*)\n?", re.MULTILINE)
_COMMAND_START: Final = re.compile(r"\w+=|\(?[a-z./][\w./-]*(?: |$)")
_COLUMNS: Final = re.compile(r"\S {2,}[^\s#\\]")
_SECTION: Final = re.compile(r"\[\w+\]\n")
_LIST_MARKER: Final = re.compile(r"(?:\d+\.|[-*]) ")
_INDENT: Final = 4


class CommandLexer(RegexLexer):
    """Programs, options, strings and comments. Pygments' Bash lexer marks neither programs nor options."""

    tokens: ClassVar = {
        "root": [
            (r"(?<!\S)#.*", Comment),
            (r"(?<!\\\n)^( *)([\w./-]+)(?!\S)", bygroups(Text, Name.Function)),
            (r"(\|\||&&|[|;])( +)([\w./-]+)(?!\S)", bygroups(Operator, Text, Name.Function)),
            (r"(?<!\S)--?[a-zA-Z][\w-]*", Keyword),
            (r"""'[^']*'|"(?:\\.|[^"\\])*\"""", String),
            (r"\$\w+|\$\{[^}]*\}", Name.Variable),
            (r"\w+|\\.|[\s\S]", Text),
        ]
    }


def _copyable(text: str, lexer: Lexer, prompt: str = "") -> str:
    # The theme adds a button to each <pre><code>. CSS draws the prompt, so it cannot be copied or selected.
    code = highlight(text, lexer, HtmlFormatter(nowrap=True)).rstrip("\n")
    attribute = f' data-prompt="{prompt}"' if prompt else ""
    return f'<div class="highlight"><pre><code{attribute}>{code}</code></pre></div>'


def _output(text: str) -> str:
    kind = "output columns" if _COLUMNS.search(text) else "output"
    return f'<pre class="{kind}"><samp>{html.escape(text)}</samp></pre>'


def _without_prompts(text: str) -> str:
    first_line = text.partition("\n")[0]
    if _SECTION.match(text):
        return _copyable(text, IniLexer())
    if _COMMAND_START.match(first_line) and not _COLUMNS.search(first_line):
        return _copyable(text, CommandLexer())
    return _output(text)


def _block_parts(text: str) -> Iterator[str]:
    start, *rest = _PROMPTED.split(text)
    if start.strip():
        yield _without_prompts(start.strip("\n"))
    for prompt, command, output in zip(rest[::3], rest[1::3], rest[2::3], strict=True):
        yield _copyable(command, CommandLexer(), prompt)
        if output.strip():
            yield _output(output.strip("\n"))


class CodeBlocks(Treeprocessor):
    """Renderer of indented code blocks."""

    def run(self, root: Element) -> None:
        for block in list(root.iter("pre")):
            text = textwrap.dedent(html.unescape("".join(block.itertext())))
            parts = "".join(_block_parts(text))
            block.clear()
            block.tag = "p"  # Python-Markdown replaces a paragraph that holds only a placeholder
            block.text = self.md.htmlStash.store(f'<div class="code-block">{parts}</div>')


class ImageLinks(Treeprocessor):
    """Links from each picture to its file, which a reader can enlarge."""

    def run(self, root: Element) -> None:
        for image in root.findall(".//p/img"):
            attributes = dict(image.attrib)
            image.tag, image.attrib = "a", {"href": attributes["src"]}
            SubElement(image, "img", attributes)


class ListIndents(Preprocessor):
    """Indentation of list items' contents: GitHub aligns them with the text, but Python-Markdown needs 4."""

    def run(self, lines: list[str]) -> list[str]:
        result = []
        items: list[int] = []  # the column at which each open item's text starts
        for line in lines:
            text = line.lstrip(" ")
            if not text:
                result.append(line)
                continue
            column = len(line) - len(text)
            items = [start for start in items if start <= column]
            own_indent = column - (items[-1] if items else 0)
            result.append(" " * (_INDENT * len(items) + own_indent) + text)
            if own_indent < _INDENT and (marker := _LIST_MARKER.match(text)):
                items.append(column + marker.end())
        return result


class Manual(Extension):
    def extendMarkdown(self, md: Markdown) -> None:  # noqa: N802
        # Higher priorities run first. Fenced blocks are set aside at 25, indented ones are highlighted by
        # pymdownx at 30, and images are parsed at 20.
        md.preprocessors.register(ListIndents(md), "list_indents", 22)
        md.treeprocessors.register(CodeBlocks(md), "code_blocks", 35)
        md.treeprocessors.register(ImageLinks(md), "image_links", 15)
