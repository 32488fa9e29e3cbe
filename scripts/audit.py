#!/usr/bin/env python3
"""Explains each package in requirements.lock, checks for advisories and lists image contents.

Run it with the environment's Python (`make audit`), since it reads the installed packages'
metadata. It writes to artifacts/ (or --output):

    packages.txt            every pinned version, its license, its dependents and their ranges
    advisories.json         pip-audit's findings, if an advisory database can be reached
    sbom-NAME.cdx.json      CycloneDX: `environment` is the whole lock, each built image has one,
                            and `deployment` lists third-party images in compose/ and k8s/

The contents of the base images are not listed. Use an image scanner for those.

Exits with 1 if an advisory concerns a pinned version, nothing requires a pinned package, or the
lock and the environment differ.
"""

import argparse
import importlib.metadata
import re
import subprocess
import sys
import tomllib
import urllib.error
import urllib.request
import venv
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from pathlib import Path

from cyclonedx.contrib.license.factories import LicenseFactory
from cyclonedx.model import Property
from cyclonedx.model.bom import Bom
from cyclonedx.model.component import Component, ComponentType
from cyclonedx.output.json import JsonV1Dot6
from packageurl import PackageURL
from packaging.requirements import Requirement
from packaging.utils import canonicalize_name
from packaging.version import Version

ROOT = Path(__file__).resolve().parent.parent
sys.path.insert(0, str(ROOT / "scripts"))

from image_requirements import image_requirements  # noqa: E402 - a script beside this one
from write_lock import wanted  # noqa: E402 - as above

PIP_AUDIT = "pip-audit==2.10.1"
DATABASE = "https://api.osv.dev/"
PROBE_TIMEOUT_S = 5.0
PROJECT = "decoupled-diloco"
_WIDEST = 50


@dataclass(slots=True)
class Package:
    """One pinned package.

    Attributes:
        name: its canonical name.
        version: as pinned.
        asked: by which part of pyproject.toml, with the range that is asked for.
        needed_by: packages that need it, each with the range that it takes.
        needs: packages that it needs.
        license: as its metadata says; empty where they do not.
    """

    name: str
    version: str
    asked: list[str] = field(default_factory=list)
    needed_by: dict[str, str] = field(default_factory=dict)
    needs: set[str] = field(default_factory=set)
    license: str = ""

    @property
    def reason(self) -> str:
        """Why the package is pinned; empty if nothing requires it."""
        asked = [f"asked for: {x}" for x in self.asked]
        needed = [f"{name} {taken}".strip() for name, taken in sorted(self.needed_by.items())]
        return "; ".join([*asked, *([f"needed by {', '.join(needed)}"] if needed else [])])


def read_lock(text: str) -> dict[str, str]:
    """Pinned versions by canonical name, without those that are only for other Pythons."""
    lines = [x.partition("#")[0].strip() for x in text.splitlines()]
    return {
        canonicalize_name(pin.name): str(pin.specifier).removeprefix("==")
        for pin in map(Requirement, filter(None, lines))
        if pin.marker is None or pin.marker.evaluate()
    }


def asked_for() -> list[tuple[Requirement, str]]:
    """Returns the requirements of pyproject.toml, each with the section that lists it."""
    document = tomllib.loads((ROOT / "pyproject.toml").read_text())
    project = document["project"]
    parts = {"dependencies": project["dependencies"]}
    parts |= {f"extra {x}": y for x, y in project["optional-dependencies"].items()}
    parts |= {f"group {x}": y for x, y in document["dependency-groups"].items()}
    parts["build"] = document["build-system"]["requires"]
    found = [(Requirement(text), where) for where, texts in parts.items() for text in texts]
    known = {canonicalize_name(x.name) for x, _ in found}
    others = (Requirement(text) for text in wanted())
    return found + [(x, "scripts/write_lock.py") for x in others
                    if canonicalize_name(x.name) not in known]  # fmt: skip


def explained(
    pinned: Mapping[str, str], roots: Iterable[tuple[Requirement, str]]
) -> dict[str, Package]:
    """Returns every pinned package with its dependents, by name."""
    packages = {name: Package(name, version) for name, version in pinned.items()}
    pending: list[tuple[str, frozenset[str]]] = []
    for requirement, where in roots:
        name = canonicalize_name(requirement.name)
        if name in packages:
            packages[name].asked.append(f"{where}, {requirement}")
            pending.append((name, frozenset(requirement.extras)))
    seen: set[tuple[str, frozenset[str]]] = set()
    while pending:
        name, extras = pending.pop()
        if (name, extras) in seen:
            continue
        seen.add((name, extras))
        for requirement in needs_of(name, extras):
            needed = canonicalize_name(requirement.name)
            if needed in packages and needed != name:
                packages[needed].needed_by[name] = str(requirement.specifier).replace(",", " ")
                packages[name].needs.add(needed)
                pending.append((needed, frozenset(requirement.extras)))
    for package in packages.values():
        package.license = license_of(package.name)
    return packages


def needs_of(name: str, extras: frozenset[str]) -> list[Requirement]:
    """Returns the requirements of an installed package and the given extras on this platform."""
    try:
        texts = importlib.metadata.distribution(name).requires or []
    except importlib.metadata.PackageNotFoundError:
        return []
    environments = [{"extra": extra} for extra in extras or {""}]
    requirements = (Requirement(text) for text in texts)
    return [
        x
        for x in requirements
        if x.marker is None or any(x.marker.evaluate(e) for e in environments)
    ]


def license_of(name: str) -> str:
    """The license that an installed package names in short; empty where it names none."""
    try:
        metadata = importlib.metadata.metadata(name)
    except importlib.metadata.PackageNotFoundError:
        return ""
    if expression := metadata.get("License-Expression"):
        return str(expression)
    told = metadata.get("License") or ""
    if told and "\n" not in told and len(told) <= 80:
        return str(told)
    classified = [x for x in metadata.get_all("Classifier") or [] if x.startswith("License ::")]
    return classified[0].rpartition(" :: ")[2] if len(classified) == 1 else ""


def problems(packages: Mapping[str, Package]) -> list[str]:
    """Lists differences between lock and environment, and pins that nothing requires."""
    found = [f"{x.name}=={x.version}: nobody asks for it; run make lock"
             for x in packages.values() if not x.reason]  # fmt: skip
    for package in packages.values():
        try:
            installed = importlib.metadata.version(package.name).partition("+")[0]
        except importlib.metadata.PackageNotFoundError:
            found.append(f"{package.name}=={package.version}: is not installed; run make test")
            continue
        if Version(installed) != Version(package.version):
            found.append(f"{package.name}: {package.version} is pinned, {installed} installed")
    return found


def listing(packages: Mapping[str, Package]) -> str:
    """One line per package: version, license and reason."""
    rows = [(f"{x.name}=={x.version}", x.license or "-", x.reason or "NO REASON")
            for _, x in sorted(packages.items())]  # fmt: skip
    widths = [min(max(len(row[i]) for row in rows), _WIDEST) for i in (0, 1)]
    return "".join(f"{a:{widths[0]}}  {b:{widths[1]}}  {c}\n" for a, b, c in rows)


# -- what is in an image -------------------------------------------------------------------------


def image_packages(packages: Mapping[str, Package], image: str) -> dict[str, Package]:
    """Returns the packages of an image: its requirements, and theirs in turn."""
    roots = [(Requirement(text), "image") for text in image_requirements(image)]
    reached = explained({name: x.version for name, x in packages.items()}, roots)
    return {name: x for name, x in reached.items() if x.reason}


def targets_of(dockerfile: str) -> dict[str, list[str]]:
    """The images that are built, each with the packages of Debian that it adds to its base."""
    stages = re.split(r"(?m)^FROM \S+ AS (\w+)$", dockerfile.replace("\\\n", " "))[1:]
    bodies = dict(zip(stages[::2], stages[1::2], strict=True))
    names = ("synchronizer", "learner", "link")
    return {name: debian_packages(bodies[name]) for name in names}


def debian_packages(stage: str) -> list[str]:
    """Returns the packages that a stage of the Dockerfile installs with apt-get."""
    commands = re.findall(r"apt-get install ([^&;\n]+)", stage)
    return [x for command in commands for x in command.split() if not x.startswith("-")]


def base_of(dockerfile: str) -> str:
    """Returns the base image of all targets."""
    return re.findall(r"(?m)^ARG BASE=(\S+)$", dockerfile)[0]


def taken_images(*folders: Path) -> list[str]:
    """Images that manifests take from elsewhere, by name and tag."""
    texts = [path.read_text() for folder in folders for path in sorted(folder.rglob("*.yaml"))]
    pattern = r"(?m)^[\s-]*image: *[\"']?([\w./:@-]+)"
    found = {x for text in texts for x in re.findall(pattern, text)}
    return sorted(x for x in found if not x.startswith(f"{PROJECT}/"))


def image_component(reference: str) -> Component:
    """A container image by name and tag, or digest."""
    path, at, version = reference.partition("@")
    if not at:
        path, _, version = reference.rpartition(":")
    *before, name = path.split("/")
    host = before.pop(0) if before and "." in before[0] else ""
    url = PackageURL(
        type="docker", namespace="/".join(before), name=name, version=version,
        qualifiers={"repository_url": host} if host else {},
    )  # fmt: skip
    return Component(
        type=ComponentType.CONTAINER, name=path, version=version, purl=url,
        bom_ref=url.to_string(),
    )  # fmt: skip


def package_component(package: Package) -> Component:
    """A package from PyPI."""
    url = PackageURL(type="pypi", name=package.name, version=package.version)
    component = Component(
        type=ComponentType.LIBRARY,
        name=package.name,
        version=package.version,
        purl=url,
        bom_ref=url.to_string(),
        properties=[Property(name=f"{PROJECT}:reason", value=package.reason)],
    )
    if package.license:
        component.licenses.add(LicenseFactory().make_from_string(package.license))
    return component


def bill(
    name: str, version: str, packages: Mapping[str, Package], others: Iterable[Component] = ()
) -> Bom:
    """Builds a bill of materials, including the dependency graph."""
    bom = Bom()
    bom.metadata.component = Component(
        type=ComponentType.APPLICATION, name=name, version=version, bom_ref=name
    )
    components = {x: package_component(y) for x, y in sorted(packages.items())}
    for component in components.values():
        bom.components.add(component)
    for package in packages.values():
        needed = [components[x] for x in sorted(package.needs) if x in components]
        bom.register_dependency(components[package.name], needed)
    added = list(others)
    for component in added:
        bom.components.add(component)
    wanted_itself = [components[x.name] for x in packages.values() if x.asked]
    bom.register_dependency(bom.metadata.component, [*wanted_itself, *added])
    return bom


def bills(packages: Mapping[str, Package], version: str) -> dict[str, Bom]:
    """The bills of materials, by name of the file."""
    dockerfile = (ROOT / "Dockerfile").read_text()
    made = {"environment": bill(PROJECT, version, packages)}
    base = base_of(dockerfile)
    for target, debian in targets_of(dockerfile).items():
        others = [image_component(base)]
        for name in debian:
            url = PackageURL(type="deb", namespace="debian", name=name)
            others.append(
                Component(type=ComponentType.LIBRARY, name=name, purl=url, bom_ref=url.to_string())
            )
        held = {} if target == "link" else image_packages(packages, target)
        made[target] = bill(f"{PROJECT}/{target}", version, held, others)
    elsewhere = [image_component(x) for x in taken_images(ROOT / "compose", ROOT / "k8s")]
    made["deployment"] = bill(f"{PROJECT}/deployment", version, {}, elsewhere)
    return made


# -- advisories ----------------------------------------------------------------------------------


def is_reachable(url: str) -> bool:
    """Whether a server answers, with any status."""
    try:
        urllib.request.urlopen(url, timeout=PROBE_TIMEOUT_S).close()
    except urllib.error.HTTPError:
        return True
    except OSError:
        return False
    return True


def audit_tool(folder: Path) -> Path:
    """pip-audit in an environment of its own: it pulls pip in, which no lock should pin."""
    tool = folder / "bin" / "pip-audit"
    if not tool.exists():
        venv.create(folder, with_pip=True)
        pip = folder / "bin" / "pip"
        subprocess.run([pip, "install", "--quiet", PIP_AUDIT], check=True)
    return tool


def ask_advisories(tool: Path, output: Path) -> int:
    """Asks about every pinned version; returns pip-audit's exit code."""
    command = [
        *(tool, "--requirement", ROOT / "requirements.lock", "--no-deps", "--disable-pip"),
        *("--vulnerability-service", "osv", "--format", "json", "--output", output),
    ]
    return subprocess.run(command, check=False).returncode


def main() -> int:
    """Writes all reports and returns the exit code."""
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--output", type=Path, default=ROOT / "artifacts")
    parser.add_argument("--offline", action="store_true", help="skip the advisory database")
    args = parser.parse_args()
    output: Path = args.output
    output.mkdir(parents=True, exist_ok=True)
    packages = explained(read_lock((ROOT / "requirements.lock").read_text()), asked_for())
    (output / "packages.txt").write_text(listing(packages))
    version = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]["version"]
    for name, bom in bills(packages, version).items():
        text = JsonV1Dot6(bom).output_as_string(indent=1)
        (output / f"sbom-{name}.cdx.json").write_text(text + "\n")
    reasons = sum(bool(x.reason) for x in packages.values())
    print(f"{len(packages)} pinned packages, {reasons} with a reason: {output / 'packages.txt'}")
    print(f"what is in it: {', '.join(x.name for x in sorted(output.glob('sbom-*.cdx.json')))}")
    wrong = problems(packages)
    print("\n".join(wrong), end="\n" if wrong else "")
    found = 0
    if args.offline or not is_reachable(DATABASE):
        why = "--offline was given" if args.offline else f"{DATABASE} cannot be reached"
        print(f"no advisories: {why}; packages.txt is what there is to look through")
    else:
        found = ask_advisories(audit_tool(ROOT / ".make" / "audit"), output / "advisories.json")
    return 1 if wrong or found else 0


if __name__ == "__main__":
    sys.exit(main())
