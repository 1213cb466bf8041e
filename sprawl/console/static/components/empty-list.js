// @ts-check
// An empty list. The node omits what the caller may not see, so the list may not be empty for others.
import { html } from "../lib/preact.js";
import { useRights } from "../lib/rights.js";
import { Empty } from "./feedback.js";

/** @param {{noun: string, isFiltered: boolean, children?: unknown}} props */
export function EmptyList({ noun, isFiltered, children }) {
  const { visibleOnly } = useRights();
  return html`<${Empty} title=${isFiltered ? `No matching ${noun}${visibleOnly}` : `No ${noun}${visibleOnly || " yet"}`}>${children}<//>`;
}
