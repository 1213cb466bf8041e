/**
 * Limits the long polls of all clients in a page, and with Web Locks in all tabs of its origin. A
 * browser opens six HTTP/1.1 connections to a host, and other requests would queue behind the polls.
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
  const retryAtMs = performance.now() + POLL_INTERVAL_MS;
  let isAcquired = false;
  const acquire = () => {
    isAcquired = activeCount < LONG_POLLS_MAX;
    if (isAcquired) activeCount++;
    return isAcquired;
  };
  await released.waitFor(acquire, POLL_INTERVAL_MS, signal);
  if (!isAcquired) return poll(0);
  const unlock = await lockConnection();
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

/** Takes one of the origin's locks and returns its release function, or null if all are held. */
async function lockConnection(): Promise<(() => void) | null> {
  try {
    for (let index = 0; index < LONG_POLLS_MAX; index++) {
      const unlock = await tryLock(`sprawl-long-poll-${index}`);
      if (unlock) return unlock;
    }
    return null;
  } catch {
    // Insecure and sandboxed pages have no Web Locks, so only the page's own limit applies.
    return () => {};
  }
}

function tryLock(name: string): Promise<(() => void) | null> {
  return new Promise((resolve, reject) => {
    // The browser holds the lock until the callback's promise settles, or the tab closes.
    const hold = (lock: Lock | null) => (lock ? new Promise<void>((unlock) => resolve(unlock)) : resolve(null));
    navigator.locks.request(name, { ifAvailable: true }, hold).catch(reject);
  });
}
