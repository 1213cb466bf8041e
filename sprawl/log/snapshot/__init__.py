"""Copy a whole log, for backups."""
