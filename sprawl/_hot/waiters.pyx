# cython: language_level=3, freethreading_compatible=True
"""The requests of one node that wait for a reply or for the end of a job."""


cdef class Waiters:
    cdef readonly dict by_key
    cdef readonly dict histories

    def __cinit__(self):
        self.by_key = {}
        self.histories = {}

    def add(self, key, waiter):
        self.by_key.setdefault(key, {})[waiter] = None

    def remove(self, key, waiter):
        cdef dict waiters = self.by_key[key]
        del waiters[waiter]
        if not waiters:
            del self.by_key[key]

    def waiting_for(self, key):
        return [one for one in self.by_key.get(key, ()) if not one.done()]
