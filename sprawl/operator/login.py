"""Connect kopf and lightkube to the API server, verifying its certificate as kubectl does."""

import ssl
from dataclasses import asdict
from typing import Any

import httpx2
import kopf
from lightkube import AsyncClient, ConfigError, KubeConfig
from lightkube.config.client_adapter import verify_cluster

from sprawl.tls import normalize_verification


class _ConnectionInfo(kopf.ConnectionInfo):
    def as_ssl_context(self) -> ssl.SSLContext:
        return normalize_verification(super().as_ssl_context())


def watch_credentials(kubeconfig: str | None, **arguments: Any) -> kopf.ConnectionInfo | None:
    """Return kopf's credentials. With ``kubeconfig``, $KUBECONFIG must name the same file."""
    login = kopf.login_with_kubeconfig if kubeconfig else kopf.login_with_service_account
    found = login(**arguments)
    return _ConnectionInfo(**asdict(found)) if found else None


def api_client(kubeconfig: str | None) -> AsyncClient:
    """Return a client. Without ``kubeconfig``, it uses the pod's service account."""
    source = KubeConfig.from_file(kubeconfig) if kubeconfig else KubeConfig.from_service_account()
    config = source.get()
    if config is None or config.user is None:
        raise ConfigError("the current context has no user")
    context = normalize_verification(verify_cluster(config.cluster, config.user, config.abs_file))
    return AsyncClient(config, transport=httpx2.AsyncHTTPTransport(verify=context))
