"""The node's use of the operating system: clocks, timers, files and descriptors."""
