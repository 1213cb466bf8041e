/** A condition variable. */
export class Condition {
  readonly #waiters = new Set<() => void>();

  /** Waits until `isMet` returns true, the timeout passes or `signal` is aborted. */
  async waitFor(isMet: () => boolean, timeoutMs?: number, signal?: AbortSignal): Promise<void> {
    if (isMet() || signal?.aborted) return;
    await new Promise<void>((resolve) => {
      const end = () => {
        clearTimeout(timer);
        this.#waiters.delete(check);
        signal?.removeEventListener("abort", end);
        resolve();
      };
      const check = () => isMet() && end();
      const timer = timeoutMs === undefined ? undefined : setTimeout(end, timeoutMs);
      this.#waiters.add(check);
      signal?.addEventListener("abort", end);
    });
  }

  /** Evaluates the predicate of each waiter, oldest first. */
  notify(): void {
    for (const check of this.#waiters) check();
  }
}
