"""Programs and servers that run beside a node: browsers, proxies, shells and push receivers."""
