"""Operating system resources: CPU quotas, namespaces, containers, volumes and shared memory."""
