"""The users that are stored in the cluster. See ``docs/design/users.md``."""
