"""Writes wheels of empty packages, which a real pip installs."""

from zipfile import ZipFile, ZipInfo


def write_wheel(folder, name, version, *metadata):
    """Returns the wheel's path. Equal arguments give equal bytes."""
    path, info = folder / f"{name}-{version}-py3-none-any.whl", f"{name}-{version}.dist-info"
    files = {
        f"{name}.py": "",
        f"{info}/METADATA": "\n".join(["Metadata-Version: 2.1", f"Name: {name}", f"Version: {version}", *metadata, ""]),
        f"{info}/WHEEL": "Wheel-Version: 1.0\nRoot-Is-Purelib: true\nTag: py3-none-any\n",
    }
    files[f"{info}/RECORD"] = "".join(f"{file},,\n" for file in (*files, f"{info}/RECORD"))
    folder.mkdir(exist_ok=True)
    with ZipFile(path, "w") as wheel:
        for file, text in files.items():
            wheel.writestr(ZipInfo(file), text)
    return path
