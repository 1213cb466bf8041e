"""The operations on consumer groups that HTTP and Kafka share. They run on the group's coordinator.

``offsets`` commits and resets offsets, ``report`` describes a group, and ``monitor`` measures and
diagnoses it.
"""
