"""Access to the Kubernetes API in one namespace, with resources as plain dictionaries."""

import base64
from typing import Any, Final

from lightkube import ApiError, AsyncClient
from lightkube.generic_resource import create_namespaced_resource
from lightkube.resources import apps_v1, core_v1, policy_v1
from lightkube.types import PatchType

from sprawl.operator.model import CLUSTER_LABEL, GROUP, MANAGER, VERSION, Json, ReconcileError

_KINDS: Final[dict[str, Any]] = {
    "ConfigMap": core_v1.ConfigMap,
    "Event": core_v1.Event,
    "Node": core_v1.Node,
    "PersistentVolumeClaim": core_v1.PersistentVolumeClaim,
    "Pod": core_v1.Pod,
    "PodDisruptionBudget": policy_v1.PodDisruptionBudget,
    "Secret": core_v1.Secret,
    "Service": core_v1.Service,
    "StatefulSet": apps_v1.StatefulSet,
} | {
    kind: create_namespaced_resource(GROUP, VERSION, kind, f"{kind.lower()}s")
    for kind in ("SprawlCluster", "SprawlTopic", "SprawlSubscription", "SprawlUser")
}


def _revision(resource: Json) -> Json:
    """Identify a version of a resource. If it has a generation, status updates do not count."""
    metadata = resource["metadata"]
    counter = "generation" if "generation" in metadata else "resourceVersion"
    keys = (counter, "uid", "labels", "annotations", "ownerReferences")
    return {key: metadata.get(key) for key in keys}


class Kube:
    """Reads are never cached, so a decision always sees the previous one's writes."""

    def __init__(self, client: AsyncClient, namespace: str) -> None:
        self._client: Final = client
        self._namespace: Final = namespace
        self._applied: Final[dict[tuple[str, str], tuple[Json, Json]]] = {}

    async def get(self, kind: str, name: str) -> Json | None:
        """Return a resource, or None if it does not exist."""
        try:
            found = await self._client.get(_KINDS[kind], name, namespace=self._namespace)
        except ApiError as error:
            if error.status.code == 404:
                return None
            raise
        return dict(found.to_dict())

    async def select(self, kind: str, labels: Json | None = None) -> list[Json]:
        """Return the resources that have all of ``labels``."""
        found = self._client.list(_KINDS[kind], namespace=self._namespace, labels=labels)
        return [item.to_dict() async for item in found]

    async def secret(self, name: str) -> dict[str, bytes]:
        """Return the decoded data of a Secret, which is empty if the Secret does not exist."""
        found = await self.get("Secret", name) or {}
        return {key: base64.b64decode(value) for key, value in found.get("data", {}).items()}

    async def apply(self, manifest: Json) -> Json:
        """Create or update a resource, unless neither it nor the manifest changed since last time.

        Raises ReconcileError instead of overwriting a resource of another application.
        """
        kind, name = manifest["kind"], manifest["metadata"]["name"]
        if live := await self.get(kind, name):
            owner = live["metadata"].get("labels", {}).get(CLUSTER_LABEL)
            if owner != manifest["metadata"]["labels"][CLUSTER_LABEL]:
                raise ReconcileError(
                    "NameConflict",
                    f"{kind} {name} exists and does not belong to this cluster; "
                    "delete it or choose another cluster name",
                )
            if self._applied.get((kind, name)) == (manifest, _revision(live)):
                return live
        result = await self._patch(_KINDS[kind], name, manifest, PatchType.APPLY)
        self._applied[kind, name] = manifest, _revision(result)
        return result

    async def patch(self, kind: str, name: str, changes: Json) -> Json:
        """Merge ``changes`` into a resource and return the result."""
        return await self._patch(_KINDS[kind], name, changes, PatchType.MERGE)

    async def update(self, resource: Json, changes: Json) -> None:
        """Merge ``changes`` into a custom resource or its status, and refresh ``resource``.

        The API server rejects the request with 409 if the resource changed since it was read.
        """
        model, metadata = _KINDS[resource["kind"]], resource["metadata"]
        guard = changes.get("metadata", {}) | {"resourceVersion": metadata["resourceVersion"]}
        target = model.Status if "status" in changes else model
        changes = changes | {"metadata": guard}
        resource.update(await self._patch(target, metadata["name"], changes, PatchType.MERGE))

    async def create(self, kind: str, manifest: Json) -> None:
        """Create a resource."""
        metadata = manifest["metadata"] | {"namespace": self._namespace}
        await self._client.create(_KINDS[kind].from_dict(manifest | {"metadata": metadata}))

    async def delete(self, kind: str, name: str) -> None:
        """Start the deletion of a resource."""
        await self._client.delete(_KINDS[kind], name, namespace=self._namespace)

    async def evict(self, name: str, uid: str) -> None:
        """Delete a pod if its disruption budget allows that and it has not been replaced."""
        eviction = {"metadata": {"name": name}, "deleteOptions": {"preconditions": {"uid": uid}}}
        model = _KINDS["Pod"].Eviction
        await self._client.create(model.from_dict(eviction), name, namespace=self._namespace)

    async def _patch(self, model: Any, name: str, body: Json, patch_type: PatchType) -> Json:
        result = await self._client.patch(
            model,
            name,
            body,
            namespace=self._namespace,
            patch_type=patch_type,
            field_manager=MANAGER,
            force=patch_type is PatchType.APPLY,
        )
        return dict(result.to_dict())
