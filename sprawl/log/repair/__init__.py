"""Repair the corrupt entries of a replica's log from the copies on other nodes."""
