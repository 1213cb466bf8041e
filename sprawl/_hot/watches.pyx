# cython: language_level=3, freethreading_compatible=True
"""Notifies readers of new messages and new topics."""

from sprawl._hot.callbacks cimport ReadCallbacks

from sprawl._native import Reader, TopicTrie

cdef str RESTORED_MARK = "~restored-"


cdef class Watch:
    """A reader and the callback or read to notify when it has new data."""


cdef class Watches:
    """The watched readers of one port, indexed by partition handle and by topic pattern."""

    def __init__(self, engine, loop):
        self.engine = engine
        self.loop = loop
        self.by_handle = {}
        self.watches = {}
        self.awaiting = {}
        self.awaited = TopicTrie()
        self.awaiting_last = 0

    cdef void add(self, object reader, object callback, ReadCallbacks read):
        cdef Watch watch = Watch.__new__(Watch)
        watch.reader = reader
        watch.callback = callback
        watch.read = read
        watch.handles = set()
        watch.left = []
        self.watches[reader] = watch
        self.awaiting_last += 1
        watch.awaited = [(pattern, self.awaiting_last) for pattern in reader.awaited]
        if watch.awaited:
            self.awaiting[self.awaiting_last] = watch
            self.awaited.insert(watch.awaited)
        self.attach(watch, reader.handles)

    cdef void attach(self, Watch watch, list handles):
        for handle in handles:
            if handle not in watch.handles:
                watch.handles.add(handle)
                self.engine.watch(handle, True)
                self.by_handle.setdefault(handle, {})[watch] = None

    cdef void remove(self, object reader):
        cdef Watch watch = self.watches.pop(reader, None)
        if watch is None:
            return
        if watch.awaited:
            del self.awaiting[watch.awaited[0][1]]
            self.awaited.remove(watch.awaited)
        for handle in watch.handles:
            self.engine.watch(handle, False)
            self.unlink(watch, handle)

    cdef void unlink(self, Watch watch, object handle):
        watchers = self.by_handle.get(handle)
        if watchers is not None:
            watchers.pop(watch, None)
            if not watchers:
                del self.by_handle[handle]

    cdef void suspend(self, object reader):
        """Suspend notifications until ``resume``, so that blocked readers cost nothing per tick."""
        cdef Watch watch = self.watches.get(reader)
        if watch is not None:
            watch.is_parked = True

    cdef void resume(self, object reader):
        """Resume notifications for a parked reader."""
        cdef Watch watch = self.watches.get(reader)
        if watch is None:
            return
        watch.is_parked = False
        if watch.left:
            for handle in watch.left:
                self.by_handle.setdefault(handle, {})[watch] = None
            watch.left = []

    cdef dict pattern_readers(self):
        """Return one topic reader for each pattern that is being read."""
        cdef Watch watch
        readers = {}
        for watch in self.awaiting.values():
            if type(watch.reader) is Reader:
                pattern = watch.awaited[0][0]
                if "*" in pattern or ">" in pattern:
                    readers[pattern] = watch.reader
        return readers

    cdef list callback_readers(self, list handles):
        """Return (reader, handle) for each callback that waits for one of these partitions."""
        cdef Watch watch
        readers = []
        for handle in handles:
            for watch in self.by_handle.get(handle, ()):
                if watch.callback is not None and not watch.is_parked:
                    readers.append((watch.reader, handle))
        return readers

    cdef void add_topics(self, list created):
        """Offer new and grown topics to the readers whose patterns may match them."""
        cdef Watch watch
        if not self.awaiting:
            return
        found = {}
        topics, names = list(created), self.engine.topic_names(created)
        for topic, name in zip(created, list(names)):
            # A topic that an undelete has renamed keeps the subscriptions of its original name.
            if RESTORED_MARK in name:
                topics.append(topic)
                names.append(name.rpartition(RESTORED_MARK)[0])
        for topic, numbers in zip(topics, self.awaited.matches(names)):
            for number in numbers:
                found.setdefault(number, []).append(topic)
        for number, topics in found.items():
            watch = self.awaiting[number]
            handles = watch.reader.adopt(topics)
            if handles:
                self.attach(watch, handles)
                self.fire(watch)

    cdef void wake_readers(self, list woken):
        cdef Watch watch
        cdef dict queues = {} if self.consumers is None else self.consumers.by_watch_target
        cdef dict woken_queues = {}
        for handle in (woken if len(woken) == 1 else dict.fromkeys(woken)):
            watchers = self.by_handle.get(handle)
            if watchers is not None:
                for watch in list(watchers):
                    if watch.is_parked:
                        # Unlink lazily, because most readers are unparked before the next message.
                        self.unlink(watch, handle)
                        watch.left.append(handle)
                    elif (queue := queues.get(watch.reader)) is not None:
                        woken_queues[queue] = None
                    else:
                        self.fire(watch)
        if woken_queues:
            try:
                self.consumers.wake(list(woken_queues))
            except Exception as error:
                self.loop.call_exception_handler({"message": "waking consumers failed", "exception": error})

    cdef void fire(self, Watch watch):
        if watch.read is not None:
            watch.read.wake()
        elif not watch.is_parked:
            try:
                watch.callback()
            except Exception as error:
                # One failing callback must not block the others.
                self.loop.call_exception_handler({"message": "reader callback failed", "exception": error})
