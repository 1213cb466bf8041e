"""Types and feature levels that several layers of the node share."""
