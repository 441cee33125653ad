"""Writes each frame of the tap device on stdin back to that device, as late as a slow link would deliver it.

    relay.py DELAY_S BITS_PER_S

This is a separate process, so that the tests' threads add no jitter.
"""

import os
import select
import sys
import time
from collections import deque
from contextlib import suppress

TAP = 0
FRAME_BYTES_MAX = 65536
QUEUED_FRAMES_MAX = 20_000
BATCH_FRAMES = 64
BUFFER_MIN_S = 0.01


def relay(delay_s: float, bits_per_s: float) -> None:
    # Like a router, the bottleneck buffers one bandwidth-delay product, and then drops new frames.
    buffer_s = max(2 * delay_s, BUFFER_MIN_S)
    queue: deque[tuple[float, bytes]] = deque()
    busy_until = 0.0
    os.set_blocking(TAP, False)
    while True:
        select.select([TAP], [], [], max(0, queue[0][0] - time.monotonic()) if queue else None)
        with suppress(BlockingIOError):
            for _ in range(BATCH_FRAMES):
                frame, now = os.read(TAP, FRAME_BYTES_MAX), time.monotonic()
                if busy_until - now < buffer_s and len(queue) < QUEUED_FRAMES_MAX:
                    busy_until = max(busy_until, now) + 8 * len(frame) / bits_per_s
                    queue.append((busy_until + delay_s, frame))
        now = time.monotonic()
        while queue and queue[0][0] <= now:
            os.write(TAP, queue.popleft()[1])


if __name__ == "__main__":
    print("ready", flush=True)
    relay(*map(float, sys.argv[1:]))
