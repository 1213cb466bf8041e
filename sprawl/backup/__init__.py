"""Create, verify and restore backups. This code runs in ``sprawlctl``; see docs/backup.md."""
