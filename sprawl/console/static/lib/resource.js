// Hooks that load data and run actions.
import { useEffect, useRef, useState } from "./preact.js";

export const POLL_MS = 2000;
export const VERSION_CHECK_MS = 500;
const GENERATED_KEY_MARK = "ffe5c1";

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
 *
 * `run(input)` calls `action(input, idempotencyKey)`. The key stays the same until the action has
 * succeeded or the input changes, so the node recognizes a retry after a lost response. `sharedIntent`
 * is a ref that keeps the key for longer than the component.
 */
export function useAction(action, inputs = [], sharedIntent = undefined) {
  const [state, setState] = useState({});
  const ownIntent = useRef();
  const isRunning = useRef(false);
  useEffect(() => setState((old) => (old.error ? {} : old)), inputs);
  async function run(input) {
    if (isRunning.current) return;
    isRunning.current = true;
    const intent = sharedIntent ?? ownIntent;
    const text = JSON.stringify(input) ?? "";
    if (intent.current?.text !== text) intent.current = { text, key: newIdempotencyKey() };
    setState({ busy: true });
    try {
      setState({ result: await action(input, intent.current.key) });
      intent.current = undefined;
    } catch (error) {
      setState({ error });
    }
    isRunning.current = false;
  }
  return { ...state, run };
}

/** Return a key of the form that the clients generate. A node does not keep it as a job's id. */
export function newIdempotencyKey() {
  const digits = Array.from(crypto.getRandomValues(new Uint8Array(10)), (byte) => byte.toString(16).padStart(2, "0"));
  return GENERATED_KEY_MARK + digits.join("");
}

/**
 * Make a double click or a held Enter key press a button once. By the second event, the first action
 * may have finished, and left another button in its place.
 */
export function ignoreRepeatedPresses() {
  function ignore(event) {
    const isRepeated = event.type === "click" ? event.detail > 1 : event.repeat && event.key === "Enter";
    const isTyping = event.target.matches("textarea") && !event.ctrlKey && !event.metaKey;
    const controls = event.type === "click" ? "button:not(.nav)" : "button, form";
    if (!isRepeated || isTyping || !event.target.closest(controls)) return;
    event.preventDefault();
    event.stopPropagation();
  }
  for (const type of ["click", "keydown"]) document.body.addEventListener(type, ignore, { capture: true });
}
