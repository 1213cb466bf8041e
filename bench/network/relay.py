"""Write each packet of a TUN device back after a delay: ``relay.py DESCRIPTOR``.

Each line on standard input sets the delay in seconds, and is echoed once it applies. The relay
exits when its input closes.
"""

import os
import signal
import sys
from collections import deque
from select import select
from time import monotonic

PACKET_BYTES_MAX = 66_000
STDIN, STDOUT = 0, 1


def relay(device: int) -> None:
    packets: deque[tuple[float, bytes]] = deque()
    delay_s = 0.0
    while True:
        timeout_s = max(0.0, packets[0][0] - monotonic()) if packets else None
        for ready in select((device, STDIN), (), (), timeout_s)[0]:
            data = os.read(ready, PACKET_BYTES_MAX)
            if ready == device:
                packets.append((monotonic() + delay_s, data))
            elif data:
                delay_s = float(data)
                os.write(STDOUT, data)
            else:
                return
        while packets and packets[0][0] <= monotonic():
            os.write(device, packets.popleft()[1])


if __name__ == "__main__":
    # Servers need the network while they shut down after Ctrl-C.
    signal.signal(signal.SIGINT, signal.SIG_IGN)
    relay(int(sys.argv[1]))
