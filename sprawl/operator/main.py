"""The ``sprawl-operator`` command."""

import asyncio
import logging
import os

import click


@click.command(context_settings={"help_option_names": ["-h", "--help"], "show_default": True})
@click.option(
    "--kubeconfig",
    type=click.Path(exists=True, dir_okay=False),
    help="Use this file instead of the pod's service account.",
)
@click.option("--namespace", multiple=True, help="Watch only this namespace. May be repeated.")
@click.option(
    "--resync-seconds",
    type=click.FloatRange(1, 45),
    default=15,
    help="Time between checks of an unchanged resource.",
)
@click.option("--health-address", help="Serve /healthz on this IP address.")
@click.option(
    "--health-port", type=click.IntRange(1, 65535), default=8081, help="Port of /healthz."
)
def main(
    kubeconfig: str | None,
    namespace: tuple[str, ...],
    resync_seconds: float,
    health_address: str | None,
    health_port: int,
) -> None:
    """Manage SprawlCluster, SprawlTopic, SprawlSubscription and SprawlUser resources."""
    try:
        from lightkube import ConfigError

        from sprawl.operator.controller import run
        from sprawl.operator.node_api import origin
    except ModuleNotFoundError as error:
        raise click.ClickException(f"{error}; install sprawl-node[operator]") from None
    logging.basicConfig(format="%(asctime)s %(levelname)s %(name)s %(message)s")
    logging.getLogger("sprawl").setLevel(logging.INFO)
    if kubeconfig:
        # kopf accepts the path only through this variable.
        os.environ["KUBECONFIG"] = kubeconfig
    liveness_url = (
        health_address and f"{origin(health_address, health_port, has_tls=False)}/healthz"
    )
    try:
        asyncio.run(run(kubeconfig, namespace, resync_seconds, liveness_url))
    except ConfigError as error:
        detail = f"no Kubernetes credentials: {error}. Outside a pod, pass a valid --kubeconfig"
        raise click.ClickException(detail) from None


if __name__ == "__main__":
    main()
