"""Prepares a pod's volumes with the owners, modes and symbolic links that a kubelet uses."""

import base64
import os
import stat
import tempfile
from pathlib import Path

from control_plane import ControlPlane, Json


def prepare(plane: ControlPlane, volume: Json, directory: Path, group: int) -> Path:
    """Returns the path of the volume. A repeated call updates a Secret or ConfigMap."""
    if claim := volume.get("persistentVolumeClaim"):
        name = plane.get(f"persistentvolumeclaims/{claim['claimName']}")["spec"]["volumeName"]
        path = Path(
            plane.call("GET", f"/api/v1/persistentvolumes/{name}")["spec"]["hostPath"]["path"]
        )
        _share(path, group, 0o770)
        return path
    path = directory / str(volume["name"])
    path.mkdir(exist_ok=True)
    if source := volume.get("secret"):
        data = plane.get(f"secrets/{source['secretName']}")["data"]
        files = {name: base64.b64decode(text) for name, text in data.items()}
        _project(path, files, source["defaultMode"], group)
    elif source := volume.get("configMap"):
        data = plane.get(f"configmaps/{source['name']}")["data"]
        files = {name: text.encode() for name, text in data.items()}
        _project(path, files, source["defaultMode"], group)
    else:
        assert "emptyDir" in volume, f"unsupported volume: {volume}"
        _share(path, group, 0o777)
    return path


def _share(directory: Path, group: int, mode: int) -> None:
    os.chown(directory, 0, group)
    directory.chmod(mode | stat.S_ISGID)


def _project(path: Path, files: dict[str, bytes], mode: int, group: int) -> None:
    version = Path(tempfile.mkdtemp(prefix="..", dir=path))
    _share(version, group, 0o755)
    for name, content in files.items():
        (version / name).write_bytes(content)
        (version / name).chmod(mode | 0o440)
        if not (path / name).is_symlink():
            (path / name).symlink_to(f"..data/{name}")
    (path / "..data_tmp").symlink_to(version.name)
    (path / "..data_tmp").replace(path / "..data")
