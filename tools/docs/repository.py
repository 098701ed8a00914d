"""MkDocs hooks that adapt pages written to be read on a git host.

Such pages link to files outside docs/. Files listed in the navigation become pages of the site. Links to other
files point to the git host. A link to a missing file is left unchanged, so that MkDocs reports it.
"""

import posixpath
import re
import textwrap
from pathlib import Path

from mkdocs.structure.files import File

ROOT = Path(__file__).resolve().parents[2]
RENAMED = {"tour.md": "README.md"}  # docs/ has its own README.md
FOR_CONTRIBUTORS = ("contributing/", "decisions/", "CONTRIBUTING")
LINK = re.compile(r"\]\(([^)\s#]+)(#[^)\s]*)?\)")
FENCE = re.compile(r"(?ms)^( *)```.*?^\1```$")
NESTED_ITEM = re.compile(r"(?m)^ {2,3}(?=- )")


def pages_in(nav):
    if isinstance(nav, str):
        return [nav]
    items = nav.values() if isinstance(nav, dict) else nav
    return [page for item in items for page in pages_in(item)]


def source_of(file):
    """Returns the repository path of a site file."""
    if file.generated_by:
        return RENAMED.get(file.src_uri, file.src_uri)
    return "docs/" + file.src_uri


def indent_lists(markdown):
    """Indents the content of list items by four spaces, which Python-Markdown requires but git hosts do not."""
    out, at = "", 0
    for fence in FENCE.finditer(markdown):
        out += NESTED_ITEM.sub("    ", markdown[at : fence.start()])
        out += textwrap.indent(fence[0], " " * (4 - len(fence[1]))) + "\n" if fence[1] else fence[0]
        at = fence.end()
    return out + NESTED_ITEM.sub("    ", markdown[at:])


def on_files(files, config):
    for page in pages_in(config.nav):
        source = ROOT / RENAMED.get(page, page)
        if not files.get_file_from_path(page) and source.is_file():
            files.append(File.generated(config, page, abs_src_path=str(source)))
    return files


def on_page_markdown(markdown, page, config, files):
    on_site = {source_of(f): f.src_uri for f in files if not f.inclusion.is_excluded()}
    git_host = config.extra["source"]

    def relink(link):
        target, anchor = link[1], link[2] or ""
        if target.startswith(git_host):
            path = target.removeprefix(git_host)
        else:
            path = posixpath.normpath(posixpath.join(posixpath.dirname(source_of(page.file)), target))
        if uri := on_site.get(path) or on_site.get(path + "/README.md"):
            return f"]({posixpath.relpath(uri, posixpath.dirname(page.file.src_uri) or '.')}{anchor})"
        if (ROOT / path).exists():
            return f"]({git_host}{path}{anchor})"
        return link[0]

    if page.file.src_uri.startswith(FOR_CONTRIBUTORS):
        page.meta["search"] = {"boost": 0.05}  # rank user documentation first in search results
    elif page.file.src_uri.startswith("deploy/"):
        page.meta["search"] = {"boost": 0.8}  # a search for a task should find its guide before a module's README
    return LINK.sub(relink, indent_lists(markdown))
