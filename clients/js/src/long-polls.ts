/**
 * Limits the long polls of all clients in a page. A browser opens six HTTP/1.1 connections to a
 * host, and other requests would queue behind the polls.
 */
import { Condition } from "./condition.js";

const LONG_POLLS_MAX = 3;
const POLL_INTERVAL_MS = 500;

const released = new Condition();
let activeCount = 0;

/** Calls `poll` with `waitS` if the limit allows it, and otherwise with 0 after an interval. */
export async function limitLongPoll<T>(
  waitS: number,
  signal: AbortSignal | undefined,
  poll: (waitS: number) => Promise<T>,
): Promise<T> {
  let isAcquired = false;
  const acquire = () => {
    isAcquired = activeCount < LONG_POLLS_MAX;
    if (isAcquired) activeCount++;
    return isAcquired;
  };
  await released.waitFor(acquire, POLL_INTERVAL_MS, signal);
  if (!isAcquired) return poll(0);
  try {
    return await poll(waitS);
  } finally {
    activeCount--;
    released.notify();
  }
}
