/**
 * Limits the long polls of all clients in a page, and in all tabs of its origin. A browser opens six
 * HTTP/1.1 connections to a host, and other requests would queue behind the polls.
 */
import { Condition } from "./condition.js";
import { tryLockAcrossTabs } from "./tab-locks.js";

const LONG_POLLS_MAX = 3;
const POLL_INTERVAL_MS = 500;
const ROUND_TRIP_MS_MAX = 2_000;

const released = new Condition();
let activeCount = 0;

/** Calls `poll` with `waitS` if the limit allows it, and otherwise with 0 after an interval. */
export async function limitLongPoll<T>(
  waitS: number,
  signal: AbortSignal | undefined,
  poll: (waitS: number) => Promise<T>,
): Promise<T> {
  const retryAtMs = performance.now() + POLL_INTERVAL_MS;
  let isAcquired = false;
  const acquire = () => {
    isAcquired = activeCount < LONG_POLLS_MAX;
    if (isAcquired) activeCount++;
    return isAcquired;
  };
  await released.waitFor(acquire, POLL_INTERVAL_MS, signal);
  if (!isAcquired) return poll(0);
  const unlock = await tryLockAcrossTabs(LONG_POLLS_MAX, waitS * 1000 + ROUND_TRIP_MS_MAX);
  try {
    if (unlock) return await poll(waitS);
  } finally {
    unlock?.();
    activeCount--;
    released.notify();
  }
  await released.waitFor(() => false, retryAtMs - performance.now(), signal);
  return poll(0);
}
