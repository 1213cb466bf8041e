// Hooks that load data and run actions.
import { useEffect, useState } from "./preact.js";

export const POLL_MS = 2000;

/** Wait for `ms`, and then until the tab is visible. */
export async function pause(ms) {
  await new Promise((resolve) => setTimeout(resolve, ms));
  while (document.hidden) {
    await new Promise((resolve) => addEventListener("visibilitychange", resolve, { once: true }));
  }
}

/**
 * Call `load(signal)` when `inputs` change, and every `intervalMs` if it is given.
 * A transient error keeps the previous data and is retried. Returns {data, error, reload}.
 */
export function useResource(load, inputs, intervalMs) {
  const key = JSON.stringify(inputs);
  const [state, setState] = useState({});
  const [generation, setGeneration] = useState(0);
  useEffect(() => {
    const controller = new AbortController();
    const { signal } = controller;
    (async () => {
      while (!signal.aborted) {
        const result = await load(signal).then((data) => ({ data }), (error) => ({ error }));
        if (signal.aborted) return;
        const retry = result.error?.isTransient;
        setState((old) => ({ ...(retry && old.key === key && old), key, ...result }));
        // Polling a denied request would fill the audit log.
        if ([401, 403].includes(result.error?.status) || !(retry || intervalMs)) return;
        await pause(retry ? POLL_MS : intervalMs);
      }
    })();
    return () => controller.abort();
  }, [key, generation]);
  return { ...(state.key === key && state), reload: () => setGeneration((count) => count + 1) };
}

/** Track a user's action, which is never retried. Returns {run, busy, result, error}. */
export function useAction(action) {
  const [state, setState] = useState({});
  async function run(...args) {
    if (state.busy) return;
    setState({ busy: true });
    try {
      setState({ result: await action(...args) });
    } catch (error) {
      setState({ error });
    }
  }
  return { ...state, run };
}
