"""Derive node settings, labels and DNS names from ``spec.kafka.listeners``.

A pod's advertised address follows from its name, so it can start while the operator is down.
"""

from dataclasses import dataclass

from sprawl.operator.model import GROUP, Cluster, Json


@dataclass(frozen=True, slots=True)
class Listener:
    """One entry of ``spec.kafka.listeners``."""

    cluster: Cluster
    spec: Json

    @property
    def name(self) -> str:
        return str(self.spec["name"])

    @property
    def port_name(self) -> str:
        return f"kafka-{self.name}"

    @property
    def external(self) -> Json:
        """The options for clients outside Kubernetes, which are empty for an internal listener."""
        return dict(self.spec.get("external", {}))

    @property
    def protocol(self) -> str:
        """The security protocol, which by default is that of the cluster."""
        transport = "SSL" if self.spec.get("tls", self.cluster.has_tls) else "PLAINTEXT"
        uses_sasl = self.spec.get("authentication", self.cluster.has_authentication)
        return f"SASL_{transport}" if uses_sasl else transport

    @property
    def pod_labels(self) -> dict[str, str]:
        """The labels that its services select, so that they never expose an earlier protocol."""
        return {f"{GROUP}/{self.port_name}": self.protocol}

    @property
    def advertised_address(self) -> str:
        """A pod's address, in which Kubernetes expands the variable."""
        domain = self.external.get("domain", self.cluster.peer_domain)
        return f"$(POD).{domain}:{self.external.get('advertisedPort', self.spec['port'])}"

    @property
    def dns_names(self) -> list[str]:
        """The names that the certificate needs in addition to those of the cluster."""
        if self.external:
            return [f"*.{self.external['domain']}"]
        service = f"{self.cluster.name}-{self.name}"
        qualified = f"{service}.{self.cluster.namespace}"
        return [service, qualified, f"{qualified}.svc", f"{qualified}.svc.cluster.local"]


def listeners(cluster: Cluster) -> list[Listener]:
    """Return the cluster's named listeners."""
    return [Listener(cluster, spec) for spec in cluster.spec.get("kafka", {}).get("listeners", [])]


def listener_variables(cluster: Cluster) -> dict[str, str]:
    """Return the environment variables that configure the named listeners."""
    named = listeners(cluster)
    lists = {
        "LISTENERS": [f"{one.name}://:{one.spec['port']}" for one in named],
        "ADVERTISED_LISTENERS": [f"{one.name}://{one.advertised_address}" for one in named],
        "LISTENER_PROTOCOLS": [f"{one.name}:{one.protocol}" for one in named],
        "ANONYMOUS_LISTENERS": [
            one.name for one in named if one.spec.get("authentication") is False
        ],
    }
    return {f"SPRAWL_KAFKA_{name}": ",".join(entries) for name, entries in lists.items() if entries}
