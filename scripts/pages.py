"""Adds files outside docs/ to the site: the README, the changelog, and every source file that a page links to.

mkdocs runs these hooks. Pages link to files as in the repository, and the hooks rewrite the links for the site.
"""

import posixpath
import re
from pathlib import Path, PurePosixPath
from typing import TYPE_CHECKING

from mkdocs.exceptions import PluginError
from mkdocs.structure.files import File, Files

if TYPE_CHECKING:
    from mkdocs.config.defaults import MkDocsConfig
    from mkdocs.structure.pages import Page

ROOT = Path(__file__).parents[1]
DOCS = "docs"
SOURCE = "source"

PAGES = {"README.md": "index.md", "CHANGELOG.md": "changelog.md", "CONTRIBUTING.md": "contributing.md"}
"""Pages outside docs/ → their paths in the site."""

_LINK = re.compile(r"(?<=\]\()(?P<path>[^)\s#:]+)(?=[)#\s])")
"""The target of a link in the repository."""

_LOADED = re.compile(r"""<(?:script|link|img|iframe)\b[^>]*?\b(?:src|href)=["']?((?:https?:)?//[^"'\s>]+)""")
"""A file that a browser would load from another machine."""

_LANGUAGES = {".md": "markdown", ".py": "python", ".toml": "toml", ".yaml": "yaml", ".yml": "yaml", ".json": "json"}


def on_files(files: Files, config: MkDocsConfig) -> Files:
    """Add the pages outside docs/, and each source file that a page links to."""
    for path, uri in PAGES.items():
        files.append(File.generated(config, uri, content=(ROOT / path).read_text(encoding="utf-8")))
    for path in sorted({path for page in _pages() for path in _targets(page) if path not in PAGES}):
        if not path.startswith(f"{DOCS}/"):
            files.append(File.generated(config, _uri(path), content=_listing(path)))
    return files


def on_page_markdown(markdown: str, page: Page, config: MkDocsConfig, files: Files) -> str:
    """Rewrite the links of a page for the site."""
    uri = page.file.src_uri
    if uri.startswith(f"{SOURCE}/"):
        return markdown
    own = next((path for path, of in PAGES.items() if of == uri), f"{DOCS}/{uri}")

    def moved(link: re.Match[str]) -> str:
        path = _path(own, link["path"])
        return posixpath.relpath(_uri(path), posixpath.dirname(uri)) if (ROOT / path).exists() else link["path"]

    return _LINK.sub(moved, markdown)


def on_post_page(output: str, page: Page, config: MkDocsConfig) -> str:
    """Refuse a page that loads anything from another machine."""
    outside = _LOADED.search(output)
    if outside is not None:
        raise PluginError(f"{page.file.src_uri} loads {outside[1]}. Remedy: copy it into docs/")
    return output


def _pages() -> list[str]:
    return [*PAGES, *(str(file.relative_to(ROOT)) for file in sorted((ROOT / DOCS).rglob("*.md")))]


def _targets(page: str) -> list[str]:
    """The existing files that a page links to."""
    text = (ROOT / page).read_text(encoding="utf-8")
    paths = (_path(page, link["path"]) for link in _LINK.finditer(text))
    return [path for path in paths if (ROOT / path).exists()]


def _path(page: str, link: str) -> str:
    """The target of a page's link, from the root of the repository."""
    return posixpath.normpath(posixpath.join(posixpath.dirname(page), link))


def _uri(path: str) -> str:
    """The path of a repository file in the site."""
    if path in PAGES:
        return PAGES[path]
    return path.removeprefix(f"{DOCS}/") if path.startswith(f"{DOCS}/") else f"{SOURCE}/{path}.md"


def _listing(path: str) -> str:
    """A page with a source file, or with the names in a folder."""
    place = ROOT / path
    if place.is_dir():
        lines, language = sorted(file.name + "/" * file.is_dir() for file in place.iterdir()), ""
    else:
        lines = place.read_text(encoding="utf-8").splitlines()
        language = _LANGUAGES.get(PurePosixPath(path).suffix, "bash" if lines[:1] and "bash" in lines[0] else "")
    return "\n".join([f"# {path}", "", f"~~~~~~{language}", *lines, "~~~~~~", ""])
