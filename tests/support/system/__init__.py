"""Operating system resources: CPU quotas, network namespaces, volumes and shared memory."""
