"""Prints the third-party licence texts: render.py REPORT_OF_CARGO_BUNDLE_LICENSES

Run it in the directory of the binary's crate. cargo-bundle-licenses reports only the licences that
a crate declares, so this script adds the licence files of bundled code, such as jemalloc's and
BoringSSL's C sources.
"""

import json
import re
import subprocess
import sys
from collections import defaultdict
from pathlib import Path
from typing import Any

LICENCE_FILE = re.compile(r"(LICEN[CS]E|COPYING|COPYRIGHT|NOTICE)([-_].*|\.md|\.txt)?", re.I)
HEADER = """\
Third-party software in the lockkeeper binary

Each text below follows the list of the crates to which it applies. RUST-LICENSES.html covers the
Rust standard library. The console includes htmx, by Big Sky Software, under the Zero-Clause BSD
licence.
"""


def output_of(*command: str) -> str:
    return subprocess.run(command, check=True, stdout=subprocess.PIPE, text=True).stdout


def dependencies() -> list[dict[str, Any]]:
    """Returns the metadata of the third-party crates that are used on this platform."""
    tree = output_of("cargo", "tree", "--locked", "--edges=normal", "--prefix=none")
    used = {tuple(line.split()[:2]) for line in tree.splitlines()}
    metadata = json.loads(output_of("cargo", "metadata", "--locked", "--format-version=1"))
    return [
        package
        for package in metadata["packages"]
        if package["source"] and (package["name"], f"v{package['version']}") in used
    ]


def texts_of(package: dict[str, Any], declared: list[dict[str, str]]) -> set[str]:
    texts = {entry["text"].strip() for entry in declared if entry["text"] != "NOT FOUND"}
    for path in Path(package["manifest_path"]).parent.rglob("*"):
        if LICENCE_FILE.fullmatch(path.name) and path.suffix != ".rs" and path.is_file():
            texts.add(path.read_text(encoding="utf-8", errors="replace").strip())
    if texts:
        return texts

    # Some crates are published without their licence file. Use the standard texts.
    standard = Path(output_of("rustc", "--print=sysroot").strip()) / "share/doc/rust/licenses"
    paths = [standard / f"{entry['license']}.txt" for entry in declared]
    if not paths or not all(path.exists() for path in paths):
        sys.exit(f"no licence text found for {package['name']} ({package['license']})")
    return {path.read_text(encoding="utf-8").strip() for path in paths}


def main() -> None:
    report = json.loads(Path(sys.argv[1]).read_bytes())
    declared = {
        (library["package_name"], library["package_version"]): library["licenses"]
        for library in report["third_party_libraries"]
    }
    crates: dict[str, list[str]] = defaultdict(list)
    for package in dependencies():
        name, version = package["name"], package["version"]
        title = f"{name} {version} ({package['license']}) {package['repository'] or ''}"
        for text in sorted(texts_of(package, declared[name, version])):
            crates[text].append(title.strip())

    print(HEADER)
    for text, titles in crates.items():
        print("=" * 100, *titles, "-" * 100, text, "", sep="\n")


if __name__ == "__main__":
    main()
