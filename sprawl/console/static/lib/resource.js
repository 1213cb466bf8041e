// Hooks that load data and run actions.
import { useEffect, useRef, useState } from "./preact.js";

export const POLL_MS = 2000;
export const VERSION_CHECK_MS = 500;

/** Wait for `ms`, and then until the tab is visible. */
export async function pause(ms) {
  await new Promise((resolve) => setTimeout(resolve, ms));
  while (document.hidden) {
    await new Promise((resolve) => addEventListener("visibilitychange", resolve, { once: true }));
  }
}

/**
 * Call `load(signal)` when `inputs` change, and every `intervalMs` if it is given.
 * With a `version`, such as a count that the page polls anyway, call it again only once that has changed.
 * A transient error keeps the previous data and is retried. Returns {data, error, reload}.
 */
export function useResource(load, inputs, intervalMs, version) {
  const key = JSON.stringify(inputs);
  const currentVersion = useRef();
  currentVersion.current = JSON.stringify(version);
  const [state, setState] = useState({});
  const [generation, setGeneration] = useState(0);
  useEffect(() => {
    const controller = new AbortController();
    const { signal } = controller;
    (async () => {
      while (!signal.aborted) {
        const loadedVersion = currentVersion.current;
        const result = await load(signal).then((data) => ({ data }), (error) => ({ error }));
        if (signal.aborted) return;
        const retry = result.error?.isTransient;
        setState((old) => ({ ...(retry && old.key === key && old), key, ...result }));
        // Polling a denied request would fill the audit log.
        if ([401, 403].includes(result.error?.status) || !(retry || intervalMs)) return;
        await pause(retry ? POLL_MS : intervalMs);
        while (!retry && !signal.aborted && loadedVersion && loadedVersion === currentVersion.current) await pause(intervalMs);
      }
    })();
    return () => controller.abort();
  }, [key, generation]);
  return { ...(state.key === key && state), reload: () => setGeneration((count) => count + 1) };
}

/**
 * Track a user's action, which is never retried. Returns {run, busy, result, error}.
 * Its error is dropped when one of `inputs` changes.
 */
export function useAction(action, inputs = []) {
  const [state, setState] = useState({});
  useEffect(() => setState((old) => (old.error ? {} : old)), inputs);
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
