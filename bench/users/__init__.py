"""The cost of many users and ACL bindings."""
