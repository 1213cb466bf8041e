"""The batches that a read of many partitions selects, if they are consecutive and in one window."""

ENVELOPE_BYTES = 64


def select(unread, page_bytes_max, bytes_max):
    """Return a prefix of each partition's ``unread`` batches. The first partition has priority."""

    def size(batches):
        return sum(batch.length - ENVELOPE_BYTES for batch in batches)

    pages = [unread[0][:1], *([] for _ in unread[1:])]
    in_log_order = sorted((one.lsn, at, one) for at, some in enumerate(unread) for one in some)
    for _, at, batch in in_log_order:
        if unread[at].index(batch) != len(pages[at]):
            continue
        if sum(map(size, pages)) + size([batch]) > bytes_max:
            break
        if size([*pages[at], batch]) <= page_bytes_max:
            pages[at].append(batch)
    return pages
