"""Make a user of the cluster, and the Secret with its token, match a ``SprawlUser``."""

import base64
from collections.abc import Awaitable, Callable
from dataclasses import asdict
from typing import Final
from urllib.parse import quote

from msgspec import structs

from sprawl.operator import manifests
from sprawl.operator.credentials import decode_secret
from sprawl.operator.kube import Kube
from sprawl.operator.model import Cluster, Json
from sprawl.operator.status import emit_event
from sprawl.security.principal import Quotas
from sprawl.security.rules import generate_token, hash_token, token_id
from sprawl.security.users import Rights
from sprawl.util.text import clean_secret

Request = Callable[[str, str, Json | None], Awaitable[Json | None]]
"""Sends a method, a path and a body to a node. Returns None if the user does not exist."""

_QUOTA_FIELDS: Final = {
    "requestRate": "requests_per_s",
    "publishRate": "publish_bytes_per_s",
    "readRate": "read_bytes_per_s",
    "connections": "connections",
    "partitions": "partitions",
    "storedBytes": "stored_bytes",
}


async def apply_user(
    kube: Kube,
    cluster: Cluster,
    resource: Json,
    name: str,
    request: Request,
    before_change: Callable[[], Awaitable[None]],
) -> None:
    """Create or update the user. The Secret is written first, so a crash loses no token."""
    spec, path = resource["spec"], f"/v1/users/{quote(name, safe='')}"
    live, wanted = await request("GET", path, None), _api_fields(spec)
    token = await _apply_secret(kube, cluster, resource, name)
    secret = {"token": token, "scram": True}
    if live is None or live["kind"] == "none":
        await before_change()
        await request("POST", "/v1/users", {"name": name} | wanted | secret)
        await emit_event(kube, resource, "Created", "applied the spec")
        return
    if any(live[field] != value for field, value in wanted.items()):
        await before_change()
        await request("PATCH", path, wanted)
        await emit_event(kube, resource, "Updated", "applied the spec")
    if live["token_id"] != token_id(hash_token(token)):
        await before_change()
        await request("POST", f"{path}:rotate", secret | {"overlap_s": spec["overlapSeconds"]})
        await emit_event(kube, resource, "Rotated", "applied the token in the Secret")


def _api_fields(spec: Json) -> Json:
    """Return every right and quota as a node reports it, so that omitted ones are removed."""
    rights = {
        name: spec.get(name, False) if default is False else sorted(set(spec.get(name, ())))
        for name, default in structs.asdict(Rights()).items()
    }
    quotas = {_QUOTA_FIELDS[name]: value for name, value in spec.get("quotas", {}).items()}
    return rights | {"quotas": asdict(Quotas(**quotas)), "expires": None}


async def _apply_secret(kube: Kube, cluster: Cluster, resource: Json, user: str) -> str:
    """Write the Secret ``NAME-token``, and return its token."""
    metadata = resource["metadata"]
    name, token = f"{metadata['name']}-token", ""
    found = await kube.get("Secret", name) or {"metadata": {}}
    # The Secret of a deleted resource with the same name has a revoked token.
    if any(one["uid"] == metadata["uid"] for one in found["metadata"].get("ownerReferences", ())):
        token = decode_secret(
            name, "token", base64.b64decode(found.get("data", {}).get("token", ""))
        )
    token = clean_secret(token) or generate_token()
    data = {"username": user, "token": token, "url": cluster.url}
    if ca := (await kube.secret(cluster.admin_secret)).get("ca.crt"):
        data["ca.crt"] = ca.decode()
    manifest = manifests.secret(cluster, name, data)
    (owner,) = manifest["metadata"]["ownerReferences"]
    owner.update(kind=resource["kind"], name=metadata["name"], uid=metadata["uid"])
    await kube.apply(manifest)
    return token
