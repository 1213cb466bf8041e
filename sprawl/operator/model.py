"""The ``SprawlCluster`` resource and the names derived from it.

The API server validates specs and fills in defaults from the CRDs in ``deploy/helm/sprawl/crds``.
"""

from dataclasses import dataclass
from typing import Any, Final

Json = dict[str, Any]

GROUP: Final = "sprawl.io"
VERSION: Final = "v1alpha1"
MANAGER: Final = "sprawl-operator"
CLUSTER_LABEL: Final = f"{GROUP}/cluster"
ZONE_ANNOTATION: Final = f"{GROUP}/zone"
RESTART_ANNOTATION: Final = f"{GROUP}/restart"
ZONE_LABEL: Final = "topology.kubernetes.io/zone"


class ReconcileError(Exception):
    """A failure to report in a resource's conditions. The message never contains a secret."""

    def __init__(self, reason: str, message: str) -> None:
        super().__init__(message)
        self.reason: Final = reason


@dataclass(frozen=True, slots=True)
class Cluster:
    """A ``SprawlCluster``. ``host`` is the DNS name of its client service."""

    name: str
    namespace: str
    uid: str
    spec: Json

    @classmethod
    def from_resource(cls, resource: Json) -> Cluster:
        """Read a resource as the API server returns it."""
        metadata = resource["metadata"]
        return cls(metadata["name"], metadata["namespace"], metadata["uid"], resource["spec"])

    @property
    def selector(self) -> dict[str, str]:
        return {CLUSTER_LABEL: self.name}

    @property
    def labels(self) -> dict[str, str]:
        return self.selector | {
            "app.kubernetes.io/name": "sprawl",
            "app.kubernetes.io/instance": self.name,
            "app.kubernetes.io/managed-by": MANAGER,
        }

    @property
    def has_tls(self) -> bool:
        return bool(self.spec["tls"]["enabled"])

    @property
    def has_authentication(self) -> bool:
        return bool(self.spec["authentication"]["enabled"])

    @property
    def host(self) -> str:
        return f"{self.name}.{self.namespace}.svc"

    @property
    def url(self) -> str:
        return f"{'https' if self.has_tls else 'http'}://{self.host}:{self.spec['ports']['http']}"

    @property
    def peer_service(self) -> str:
        return f"{self.name}-peers"

    @property
    def peer_domain(self) -> str:
        return f"{self.peer_service}.{self.namespace}.svc"

    @property
    def dns_names(self) -> list[str]:
        """The names of the client service and of the pods."""
        internal = [self.host, f"*.{self.peer_domain}"]
        return [
            *internal,
            *(f"{host}.cluster.local" for host in internal),
            f"{self.name}.{self.namespace}",
            self.name,
        ]

    @property
    def config_map(self) -> str:
        return f"{self.name}-config"

    @property
    def operator_secret(self) -> str:
        return f"{self.name}-operator"

    @property
    def node_secret(self) -> str:
        return f"{self.name}-node"

    @property
    def admin_secret(self) -> str:
        return f"{self.name}-admin"

    def pod_name(self, ordinal: int) -> str:
        """Return the name that the StatefulSet gives a pod."""
        return f"{self.name}-{ordinal}"

    def claim_name(self, ordinal: int) -> str:
        """Return the name of a pod's PersistentVolumeClaim."""
        return f"data-{self.pod_name(ordinal)}"


def is_deleted(resource: Json) -> bool:
    """Return True if the deletion of a resource has started."""
    return "deletionTimestamp" in resource["metadata"]
