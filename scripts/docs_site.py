"""MkDocs hooks that build the site from the Markdown files as they lie in the repository.

The site holds the README, every page in docs/ and all files that links lead to, under their own
paths. The same links therefore work in a clone and on the site.
"""

from __future__ import annotations

import logging
import posixpath
import re
from pathlib import Path
from typing import TYPE_CHECKING

import learner_client

if TYPE_CHECKING:
    from mkdocs.config.defaults import MkDocsConfig
    from mkdocs.structure.files import Files

logger = logging.getLogger("mkdocs.hooks")

ROOT = Path(__file__).resolve().parents[1]
_LINK = re.compile(r"\]\(([^)#:]+)[)#]")


def menu(root: Path = ROOT) -> list[dict[str, str | list[str]]]:
    """Returns one section for each row of the README's table of pages."""
    table = (root / "README.md").read_text(encoding="utf-8").partition("\n## Documentation\n")[2]
    rows = {row.split("|")[1].strip(): row for row in table.splitlines() if row.startswith("|")}
    sections = [{name: pages} for name, row in rows.items() if (pages := _LINK.findall(row))]
    return [{"Home": "README.md"}, *sections]


def linked_files(root: Path = ROOT) -> set[str]:
    """Returns the site's files. A link's missing target is left out, so MkDocs reports the link."""
    pending = ["README.md", *(x.relative_to(root).as_posix() for x in root.glob("docs/**/*.md"))]
    found = set()
    while pending:
        name = posixpath.normpath(pending.pop())
        if name in found or not (root / name).is_file():
            continue
        found.add(name)
        if name.endswith(".md"):
            targets = _LINK.findall((root / name).read_text(encoding="utf-8"))
            pending += [posixpath.join(posixpath.dirname(name), x) for x in targets]
    return found


def on_config(config: MkDocsConfig) -> None:
    """Sets the menu."""
    config.nav = menu()


def on_files(files: Files, config: MkDocsConfig) -> None:
    """Replaces the files that MkDocs found in docs/, and keeps those of the theme."""
    from mkdocs.structure.files import File  # noqa: PLC0415 - tests run without MkDocs

    for file in [x for x in files if x.src_dir == config.docs_dir]:
        files.remove(file)
    for name in sorted(linked_files()):
        files.append(File(name, str(ROOT), config.site_dir, config.use_directory_urls))


def on_post_build(config: MkDocsConfig) -> None:
    """Fails the build if the API reference lacks a public name."""
    page = Path(config.site_dir, "docs", "api.html").read_text(encoding="utf-8")
    for name in (*learner_client.__all__, "Learner.step"):
        if f'id="learner_client.{name}"' not in page:
            logger.warning("the API reference lacks learner_client.%s", name)
