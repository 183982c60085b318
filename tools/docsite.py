"""MkDocs hooks that turn the Markdown of the checkout into the site. ``mkdocs.yml`` names this file.

The pages are written for a forge. The hooks add the pages that live outside docs/, append the command reference, and
give headings the anchors that a forge gives them, so that one link works in both places.
"""

from __future__ import annotations

import logging
import os
import re
import sys
from pathlib import Path
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from mkdocs.config.defaults import MkDocsConfig
    from mkdocs.structure.files import Files
    from mkdocs.structure.pages import Page

CHECKOUT = Path(__file__).resolve().parent.parent
DOCS = CHECKOUT / "docs"
TOP_PAGES = {
    "index.md": CHECKOUT / "README.md",
    "changelog.md": CHECKOUT / "CHANGELOG.md",
    "contributing.md": CHECKOUT / "CONTRIBUTING.md",
}
LINK = re.compile(r"\[(?P<text>[^\[\]]*)\]\((?P<path>[^():#\s]+)(?P<anchor>#[^()\s]*)?\)")

logger = logging.getLogger("mkdocs.hooks.docsite")  # a warning below "mkdocs" fails a strict build


def anchor(heading: str, separator: str = "-") -> str:
    """The anchor that GitHub and GitLab give to a heading."""
    return re.sub(r"[^\w\- ]", "", heading.strip().lower()).replace(" ", separator)


def relinked(markdown: str, source: Path, page: str) -> str:
    """The text of the file ``source`` with links that work on the site's ``page``.

    A link to a file that is not on the site, such as source code, becomes plain text.
    """
    on_site = {path: DOCS / name for name, path in TOP_PAGES.items()}

    def replace(link: re.Match[str]) -> str:
        target = (source.parent / link["path"]).resolve()
        if not target.exists():
            logger.warning("%s links to %s, which does not exist", source.relative_to(CHECKOUT), link["path"])
        target = on_site.get(target, target)
        if not target.is_relative_to(DOCS) or target.is_dir():
            return link["text"]
        return f"[{link['text']}]({os.path.relpath(target, (DOCS / page).parent)}{link['anchor'] or ''})"

    return LINK.sub(replace, markdown)


def command_reference(page: str) -> str:
    """What is appended to a page. The commands are imported from the checkout, so their libraries must be installed."""
    sys.path[:0] = [str(CHECKOUT / folder) for folder in ("tools", "core/src", "cli/src")]
    try:
        from commandreference import dog_reference, sheep_reference

        return {"reference/dog.md": dog_reference, "reference/sheep.md": sheep_reference}.get(page, str)()
    finally:
        del sys.path[:3]


def on_config(config: MkDocsConfig) -> None:
    config.mdx_configs["toc"] = {"slugify": anchor, "permalink": "#"}


def on_files(files: Files, config: MkDocsConfig) -> None:
    from mkdocs.structure.files import File

    for name, path in TOP_PAGES.items():
        files.append(File.generated(config, name, abs_src_path=str(path)))


def on_page_markdown(markdown: str, page: Page, **_: object) -> str:
    name = page.file.src_uri
    return f"{relinked(markdown, TOP_PAGES.get(name, DOCS / name), name)}\n\n{command_reference(name)}"
