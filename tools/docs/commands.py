"""MkDocs hook that appends the help of every command to cli.md, so that the reference matches the program."""

import subprocess
from pathlib import Path

PROGRAM = Path(__file__).resolve().parents[2] / "bin" / "iapmesh"
MARKER = "<!-- On the site, the generated reference replaces the rest of this page. -->"


def on_page_markdown(markdown, page, config, files):
    if page.file.src_uri != "cli.md":
        return markdown

    page.meta["search"] = {"boost": 0.5}  # a search for a task should find its guide first
    introduction = markdown[: markdown.index(MARKER)]
    return introduction + subprocess.check_output([PROGRAM, "manual", "--markdown"], encoding="utf-8")
