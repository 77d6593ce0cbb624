"""Completes an OCI layout from buildah: finish_layout.py LAYOUT BUILDAH_INSPECT_JSON IMAGE_NAME

Restores the health check, which buildah drops when it converts an image to the OCI format. Also
adds manifest.json, which `docker load` requires unless Docker uses the containerd image store.
"""

import hashlib
import json
import sys
from pathlib import Path
from typing import Any


def blob_path(descriptor: dict[str, Any]) -> str:
    return f"blobs/{descriptor['digest'].replace(':', '/')}"


def replace_blob(layout: Path, descriptor: dict[str, Any], value: object) -> None:
    """Stores `value` in place of the blob of `descriptor`, and updates `descriptor`."""
    (layout / blob_path(descriptor)).unlink()
    data = json.dumps(value).encode()
    descriptor.update(digest=f"sha256:{hashlib.sha256(data).hexdigest()}", size=len(data))
    (layout / blob_path(descriptor)).write_bytes(data)


def main() -> None:
    layout, inspection, name = Path(sys.argv[1]), Path(sys.argv[2]), sys.argv[3]
    index = json.loads((layout / "index.json").read_bytes())
    (image,) = index["manifests"]
    manifest = json.loads((layout / blob_path(image)).read_bytes())
    config = json.loads((layout / blob_path(manifest["config"])).read_bytes())

    original = json.loads(inspection.read_bytes())["Docker"]["config"]
    config["config"]["Healthcheck"] = original["Healthcheck"]
    replace_blob(layout, manifest["config"], config)
    replace_blob(layout, image, manifest)
    image["annotations"] = {
        "io.containerd.image.name": name,
        "org.opencontainers.image.ref.name": name,
    }
    (layout / "index.json").write_text(json.dumps(index))

    docker_manifest = {
        "Config": blob_path(manifest["config"]),
        "RepoTags": [name],
        "Layers": [blob_path(layer) for layer in manifest["layers"]],
    }
    (layout / "manifest.json").write_text(json.dumps([docker_manifest]))


if __name__ == "__main__":
    main()
