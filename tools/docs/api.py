"""MkDocs hook that generates api-reference.md from proto/ on every build, so the two cannot differ."""

import html
import json
import re
import subprocess
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
BUF = ROOT / ".build" / "tools" / "bin" / "buf"
MARKER = "<!-- On the site, the generated reference replaces the rest of this page. -->"
PACKAGE = ".iapmesh.v1."

# The child kinds of each declaration kind, with the descriptor.proto field numbers used to locate their comments.
MESSAGE = {"field": 2, "nestedType": 3, "enumType": 4}
CHILDREN = {
    "file": {"messageType": 4, "enumType": 5, "service": 6},
    "messageType": MESSAGE,
    "nestedType": MESSAGE,
    "enumType": {"value": 2},
    "service": {"method": 2},
}


def comment_at(location):
    """Returns a declaration's comments as Markdown. Placeholders such as <idp> must not become HTML."""
    text = location.get("leadingComments", "") + "\n" + location.get("trailingComments", "")
    text = "\n\n".join(" ".join(paragraph.split()) for paragraph in text.strip().split("\n\n"))
    return re.sub(r"[\\*|\[]", r"\\\g<0>", html.escape(text, quote=False))


def declarations(parent, kind, locations, path=(), prefix=""):
    """Yields each descendant of parent with its qualified name, after attaching its comment."""
    for child_kind, number in CHILDREN.get(kind, {}).items():
        for index, child in enumerate(parent.get(child_kind, [])):
            name, child_path = prefix + child["name"], (*path, number, index)
            child["comment"] = comment_at(locations.get(child_path, {}))
            yield name, child
            yield from declarations(child, child_kind, locations, child_path, name + ".")


class Reference:
    """Renders the services, and the types that the administrators' services use."""

    def __init__(self, files):
        self.declared, self.linked = {}, set()
        for file in files:
            locations = {tuple(at.get("path", [])): at for at in file["sourceCodeInfo"]["location"]}
            self.declared.update(declarations(file, "file", locations))

    def link(self, full_name):
        if not full_name.startswith(PACKAGE):
            return full_name.lstrip(".")

        name = full_name.removeprefix(PACKAGE)
        self.linked.add(name)
        return f"[{name}](#{name.lower().replace('.', '')})"

    def field_type(self, field):
        if "typeName" not in field:
            name = field["type"].removeprefix("TYPE_").lower()
        else:
            entry = self.declared.get(field["typeName"].removeprefix(PACKAGE), {})
            if entry.get("options", {}).get("mapEntry"):
                return f"map&lt;{', '.join(map(self.field_type, entry['field']))}&gt;"
            name = self.link(field["typeName"])

        if field.get("proto3Optional"):
            return "optional " + name
        if "oneofIndex" in field:
            return name + " (oneof)"
        return "repeated " + name if field["label"] == "LABEL_REPEATED" else name

    def method(self, method):
        request = ("stream " if method.get("clientStreaming") else "") + self.link(method["inputType"])
        response = ("stream " if method.get("serverStreaming") else "") + self.link(method["outputType"])
        return f"#### {method['name']}\n\n{request} → {response}\n\n{method['comment']}"

    def members(self, declared):
        if "value" in declared:
            return table(["Value"], declared["value"])
        if "field" in declared:
            return table(["Field", "Type"], declared["field"], self.field_type)
        return "This message has no fields."

    def render(self):
        public, internal, types = [], [], {}
        for name, service in sorted(self.declared.items()):
            if "method" not in service:
                continue
            # TestRPCCommentsMatchAuthorization in node/control checks this sentence.
            if service["comment"].startswith(name + " is internal."):
                internal += [f"### {name}", service["comment"], table(["Method"], service["method"])]
            else:
                public += [f"### {name}", service["comment"], *map(self.method, service["method"])]

        # Rendering a message can link to further types.
        while missing := self.linked - types.keys():
            for name in missing:
                declared = self.declared[name]
                types[name] = f"### {name}\n\n{declared['comment']}\n\n{self.members(declared)}"

        return "\n\n".join([
            "## Services for administrators", *public,
            "## Internal services", *internal,
            "## Messages and enums", *(types[name] for name in sorted(types)),
        ])


def table(headings, members, *columns):
    """Returns a row for each member: its name, the given columns and its comment."""
    rows = [[*headings, "Description"], ["---"] * (len(headings) + 1)]
    for member in members:
        comment = member["comment"].replace("\n\n", "<br>")
        rows.append([f"`{member['name']}`", *(column(member) for column in columns), comment])
    return "\n".join(f"| {' | '.join(row)} |" for row in rows)


def on_page_markdown(markdown, page, config, files):
    if page.file.src_uri != "api-reference.md":
        return markdown

    page.meta["search"] = {"boost": 0.05}  # a search for a task should find its guide first
    image = subprocess.check_output([BUF, "build", "--exclude-imports", "-o", "-#format=json"], cwd=ROOT)
    return markdown[: markdown.index(MARKER)] + Reference(json.loads(image)["file"]).render()
