/**
 * A counting semaphore that the tabs of an origin share. It uses Web Locks, which insecure pages lack.
 * Those use leases in IndexedDB instead, which expire in case their tab has closed.
 */
import { randomHex } from "./message.js";

export type Unlock = () => void;

const NAME = "sprawl-long-poll";
const STORE = "leases";
const DATABASE_WAIT_MS = 500;

interface Lease {
  id: string;
  startMs: number;
  durationMs: number;
}

let database: Promise<IDBDatabase> | undefined;

/** Takes one of `count` locks for about `durationMs`, and returns its release function, or null if all are held. */
export async function tryLockAcrossTabs(count: number, durationMs: number): Promise<Unlock | null> {
  try {
    for (let index = 0; index < count; index++) {
      const unlock = await tryWebLock(`${NAME}-${index}`);
      if (unlock) return unlock;
    }
    return null;
  } catch {
    // A sandboxed page has no storage either, and cannot coordinate with other tabs.
    return tryLease(count, durationMs).catch(() => () => {});
  }
}

function tryWebLock(name: string): Promise<Unlock | null> {
  return new Promise((resolve, reject) => {
    // The browser holds the lock until the callback's promise settles, or the tab closes.
    const hold = (lock: Lock | null) => (lock ? new Promise<void>((unlock) => resolve(unlock)) : resolve(null));
    navigator.locks.request(name, { ifAvailable: true }, hold).catch(reject);
  });
}

function tryLease(count: number, durationMs: number): Promise<Unlock | null> {
  const id = randomHex(8);
  const unlock = () => void updateLeases((leases) => leases.filter((one) => one.id !== id)).catch(() => {});
  const add = (leases: Lease[]) =>
    leases.length < count ? [...leases, { id, startMs: Date.now(), durationMs }] : leases;
  return new Promise((resolve, reject) => {
    // A suspended tab can block the database. Transactions run in order, so `unlock` undoes a late lease.
    const timer = setTimeout(() => {
      unlock();
      resolve(null);
    }, DATABASE_WAIT_MS);
    updateLeases(add)
      .then((leases) => resolve(leases.some((one) => one.id === id) ? unlock : null), reject)
      .finally(() => clearTimeout(timer));
  });
}

/** Applies `change` to the unexpired leases in one transaction, and returns its result. */
async function updateLeases(change: (leases: Lease[]) => Lease[]): Promise<Lease[]> {
  const transaction = (await (database ??= openDatabase())).transaction(STORE, "readwrite", { durability: "relaxed" });
  const store = transaction.objectStore(STORE);
  return new Promise((resolve, reject) => {
    let result: Lease[] = [];
    const request: IDBRequest<Lease[] | undefined> = store.get(NAME);
    request.onsuccess = () => {
      // The clock may have stepped in either direction.
      const current = (request.result ?? []).filter((one) => Math.abs(Date.now() - one.startMs) < one.durationMs);
      result = change(current);
      if (result !== current) store.put(result, NAME);
    };
    transaction.oncomplete = () => resolve(result);
    transaction.onabort = () => reject(new Error(`cannot update the leases: ${transaction.error?.message}`));
  });
}

function openDatabase(): Promise<IDBDatabase> {
  return new Promise((resolve, reject) => {
    const request = indexedDB.open(NAME);
    request.onupgradeneeded = () => request.result.createObjectStore(STORE);
    request.onerror = () => reject(new Error(`cannot open database ${NAME}: ${request.error?.message}`));
    request.onsuccess = () => {
      // The user or the application may delete the site's data.
      request.result.onclose = request.result.onversionchange = () => {
        request.result.close();
        database = undefined;
      };
      resolve(request.result);
    };
  });
}
