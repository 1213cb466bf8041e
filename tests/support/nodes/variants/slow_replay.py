"""A node that applies one Raft entry per tick, exposing each intermediate state."""

from collections import deque
from typing import ClassVar

from sprawl.cli.node import main
from sprawl.cluster.control import consensus, control, wire


class SlowReplay(consensus.Consensus):
    _waiting: ClassVar[deque[tuple[str, bytes]]] = deque()

    @property
    def idle_s(self) -> float:
        return 0.0 if self._waiting else super().idle_s

    def receive(self, node_id: str, body: bytes, now_ns: int) -> None:
        frame = wire.decode_frame(body)
        if not isinstance(frame, wire.Append) or len(frame.entries) < 2:
            self._waiting.append((node_id, body))
            return
        index, term = frame.previous_index, frame.previous_term
        for entry in frame.entries:
            one = wire.Append(frame.term, frame.commit_index, index, term, (entry,))
            self._waiting.append((node_id, wire.encode_frame(one)))
            _, index, term = entry

    def tick(self, now_ns: int) -> None:
        if self._waiting:
            super().receive(*self._waiting.popleft(), now_ns)
        super().tick(now_ns)


if __name__ == "__main__":
    control.Consensus = SlowReplay  # type: ignore[attr-defined,misc]
    raise SystemExit(main())
