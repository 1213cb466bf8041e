"""The Kubernetes operator. Needs the ``operator`` extra; see ``docs/kubernetes.md``."""
