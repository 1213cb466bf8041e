"""List the fields of the Kubernetes custom resources and the Helm chart's values."""

import yaml

_CHART = "deploy/helm/sprawl"


def _schema(schema, path):
    yield path
    yield f"{path} {schema.get('type', 'any')}"
    yield from (f"{path} = `{value}`" for value in schema.get("enum", ()))
    for name, child in schema.get("properties", {}).items():
        if name not in schema.get("required", ()):
            yield f"{path}.`{name}` optional"
        yield from _schema(child, f"{path}.`{name}`")
    if "items" in schema:
        yield from _schema(schema["items"], f"{path}[]")


def _values(values, path):
    for name, child in values.items():
        yield f"{path}.`{name}`"
        if isinstance(child, dict):
            yield from _values(child, f"{path}.`{name}`")


def resource_names(root):
    """Yield the lines for the source tree ``root``. See ``public_names``."""
    for file in sorted((root / _CHART / "crds").glob("*.yaml")):
        spec = yaml.safe_load(file.read_text())["spec"]
        names = spec["names"]
        for alias in (names["plural"], *names.get("shortNames", ())):
            yield f"{names['kind']} name `{alias}`"
        for version in spec["versions"]:
            path = f"{spec['group']}/{version['name']} `{names['kind']}`"
            yield from _schema(version["schema"]["openAPIV3Schema"], path)
    yield from _values(yaml.safe_load((root / _CHART / "values.yaml").read_text()), "values")
