from sprawl._hot.callbacks cimport ReadCallbacks


cdef class Watch:
    # A parked watch is not notified. It is unlinked lazily from the partitions in ``left``.
    cdef bint is_parked
    cdef list left
    cdef object reader
    cdef object callback
    cdef ReadCallbacks read
    cdef set handles
    # (topic pattern, watch id) for topics that may be created later.
    cdef list awaited


cdef class Watches:
    cdef object engine
    cdef object loop
    cdef dict by_handle
    cdef dict watches
    # The ``QueueDriver``, or None. It wakes the subscriptions among the readers together.
    cdef object consumers
    # Watches that wait for new topics, by id, and a trie from their patterns to those ids.
    cdef dict awaiting
    cdef object awaited
    cdef unsigned long long awaiting_last

    cdef void add(self, object reader, object callback, ReadCallbacks read)
    cdef void attach(self, Watch watch, list handles)
    cdef void remove(self, object reader)
    cdef void unlink(self, Watch watch, object handle)
    cdef void suspend(self, object reader)
    cdef void resume(self, object reader)
    cdef dict pattern_readers(self)
    cdef list callback_readers(self, list handles)
    cdef void add_topics(self, list created)
    cdef void wake_readers(self, list woken)
    cdef void fire(self, Watch watch)
