"""Copies the manual into mdBook's source directory: stage.py DIRECTORY, in the repository's root.

The copy has the repository's layout, so relative links keep working. A link can also lead to a
source file or an example's directory. Each such target becomes a page under "Source files".
"""

import os
import re
import shutil
import subprocess
import sys
from pathlib import Path

CONTENTS = Path("docs/SUMMARY.md")
API_MARKER = "<!-- API documentation -->"
API_ENTRIES = "- [API documentation](api/index.md)\n  - [Go](api/go.md)"
# The path of a relative link. `make tidy` checks that its target exists.
LINK = re.compile(r"(?<=\]\()[\w./-]+(?=[#)])")
IMAGES = {".png", ".svg"}
LANGUAGES = {".jsonl": "json", ".py": "python", ".rs": "rust", ".service": "ini", ".timer": "ini"}


def page_of(target: Path) -> Path:
    return target if target.suffix in {".md", *IMAGES} else Path(f"{target}.md")


def listing(file: Path) -> str:
    language = LANGUAGES.get(file.suffix, file.suffix[1:] or "text")
    return f"````{language}\n{file.read_text().rstrip()}\n````\n"


class Book:
    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self.targets: set[Path] = set()

    def write(self, path: Path, text: str) -> None:
        (self.directory / path).parent.mkdir(parents=True, exist_ok=True)
        (self.directory / path).write_text(text)

    def add_links(self, source: Path, page: Path) -> str:
        """Adds the targets of the links in `source`, and returns its text for use in `page`."""

        def replace(link: re.Match[str]) -> str:
            target = Path(os.path.normpath(source.parent / link[0]))
            self.add(target)
            return os.path.relpath(page_of(target), page.parent)

        return LINK.sub(replace, source.read_text())

    def add(self, target: Path) -> None:
        if target in self.targets:
            return
        self.targets.add(target)
        page = page_of(target)
        if target.is_dir():
            self.write(page, self.directory_page(target))
        elif target.suffix == ".md":
            self.write(page, self.add_links(target, page))
        else:
            (self.directory / target).parent.mkdir(parents=True, exist_ok=True)
            shutil.copy(target, self.directory / target)
            if page != target:
                download = f'<a href="{target.name}" download>Download</a>'
                self.write(page, f"# {target}\n\n{download}\n\n{listing(target)}")

    def directory_page(self, directory: Path) -> str:
        readme = directory / "README.md"
        parts = [
            self.add_links(readme, page_of(directory)) if readme.exists() else f"# {directory}"
        ]
        names = subprocess.check_output(["git", "ls-files", directory], text=True).splitlines()
        for file in map(Path, names):
            if file != readme and file.suffix != ".lock":
                parts.append(f"## {file.relative_to(directory)}\n\n{listing(file)}")
        return "\n\n".join(parts)


def main() -> None:
    book = Book(Path(sys.argv[1]))
    summary = Path(CONTENTS.name)
    contents = book.add_links(CONTENTS, summary).replace(API_MARKER, API_ENTRIES)
    contents += "- [Source files]()\n"
    for target in sorted(book.targets):
        if target.suffix not in IMAGES and f"]({page_of(target)})" not in contents:
            contents += f"  - [{target}]({page_of(target)})\n"
    book.write(summary, contents)


if __name__ == "__main__":
    main()
