// The navigation around every page, and the banner for cluster problems.
import { savedToken, switchToken } from "../lib/api.js";
import { ClusterHealth, loadHealth } from "../lib/health.js";
import { supportsExactIntegers } from "../lib/json.js";
import { html, useLayoutEffect, useRef, useState } from "../lib/preact.js";
import { POLL_MS, useResource } from "../lib/resource.js";
import { useRights } from "../lib/rights.js";
import { link } from "../lib/router.js";
import { toggleTheme, useTheme } from "../lib/theme.js";
import { ClusterBanner } from "./cluster-banner.js";
import { Notice } from "./feedback.js";
import { Shortcuts } from "./shortcuts.js";

const SECTIONS = new Map([
  ["", "Overview"],
  ["topics", "Topics"],
  ["subscriptions", "Subscriptions"],
  ["groups", "Groups"],
  ["failures", "Task failures"],
  ["batches", "Job batches"],
  ["schedules", "Schedules"],
  ["capacity", "Capacity"],
  ["users", "Users"],
  ["messages", "Find message"],
]);
const ICONS = {
  overview: "M1.5 8.5h3L6.5 3l3 10 2-4.5h3",
  topics: "M8 2l6 3-6 3-6-3zM2 8l6 3 6-3M2 11l6 3 6-3",
  subscriptions: "M2 9l2-6h8l2 6v4H2zM2 9h3.5l1 1.5h3l1-1.5H14",
  groups: "M6 2.5a2.5 2.5 0 100 5 2.5 2.5 0 000-5zM1.5 14a4.5 4 0 019 0M11 3a2.2 2.2 0 010 4.3M12 10.3a4 4 0 012.5 3.7",
  failures: "M8 2l6.5 11.5h-13zM8 6.5v3M8 11.5h.1",
  batches: "M2 3h4v3H2zM2 10h4v3H2zM10 6.5h4v3h-4zM6 4.5h2v7H6M8 8h2",
  schedules: "M8 2a6 6 0 100 12A6 6 0 008 2zM8 5v3l2 1.5",
  capacity: "M3.2 13a6 6 0 119.6 0zM8 10l2.5-3.5",
  users: "M5 8a3 3 0 100 6 3 3 0 000-6zM7.2 8.8L13.5 2.5M11 5l2 2",
  messages: "M7 2a5 5 0 100 10A5 5 0 007 2zM11 11l3 3",
  theme: "M13.5 9.5a6 6 0 11-7-7 5 5 0 007 7z",
  keyboard: "M1.5 4h13v8.5h-13zM5 10h6M4.5 7h.1M8 7h.1M11.5 7h.1",
  menu: "M2 4h12M2 8h12M2 12h12",
  exit: "M6 2.5H2.5v11H6M6.5 8H14M11 5l3 3-3 3",
};

const item = (icon, label) => html`
  <svg viewBox="0 0 16 16" aria-hidden="true"><path d=${ICONS[icon]} /></svg><span>${label}</span>`;

export function Shell({ route: { section, name }, children }) {
  const { caller, opens } = useRights();
  const theme = useTheme();
  const main = useRef();
  const [isMenuOpen, setMenuOpen] = useState(false);
  const health = useResource(loadHealth, [], POLL_MS);
  useLayoutEffect(() => {
    document.title = [name, SECTIONS.get(section), "Sprawl"].filter(Boolean).join(" · ");
    main.current.focus();
    scrollTo(0, 0);
  }, [section, name]);
  return html`
    <div class="shell">
      <aside class=${isMenuOpen ? "open" : ""}>
        <a class="brand" href="#/"><img src="icon.svg" alt="" />Sprawl</a>
        <button class="nav menu" aria-expanded=${isMenuOpen} onClick=${() => setMenuOpen(!isMenuOpen)}>
          ${item("menu", "Menu")}
        </button>
        <nav aria-label="Sections" onClick=${() => setMenuOpen(false)}>
          ${[...SECTIONS].filter(([id]) => opens(id)).map(([id, label]) => html`
            <a class="nav" href=${link(id)} aria-current=${id === section ? "page" : null}>
              ${item(id || "overview", label)}
            </a>`)}
        </nav>
        <footer>
          <button class="nav" onClick=${toggleTheme}>
            ${item("theme", theme === "dark" ? "Light theme" : "Dark theme")}
          </button>
          <${Shortcuts}>${item("keyboard", "Shortcuts")}<//>
          ${savedToken() && html`
            <button class="nav" onClick=${() => switchToken(null)}>${item("exit", "Sign out")}</button>`}
          <p class="wide-only">
            ${caller.authentication ? `Signed in as ${caller.name}` : "Authentication is off"}
          </p>
        </footer>
      </aside>
      <main ref=${main} tabindex="-1">
        ${!supportsExactIntegers && html`
          <${Notice} tone="warn">This browser rounds offsets above 2^53. Use a newer version.<//>`}
        <${ClusterBanner} health=${health} />
        <${ClusterHealth.Provider} value=${health}>${children}<//>
      </main>
    </div>`;
}
