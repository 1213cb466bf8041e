"""Drop the local copy of slots and reclaim their space. See docs/design/storage.md."""
