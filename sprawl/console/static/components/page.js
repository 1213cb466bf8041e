// The building blocks of a page.
import { NONE, sentence } from "../lib/format.js";
import { stringify } from "../lib/json.js";
import { html } from "../lib/preact.js";
import { link } from "../lib/router.js";

export function Header({ section, title, badge, children }) {
  return html`
    <header class="page-header">
      ${section && html`<a class="crumb" href=${link(section)}>${sentence(section)}</a>`}
      <h1>${title}</h1>
      ${badge}
      <div class="actions">${children}</div>
    </header>`;
}

export function Card({ title, note, actions, children }) {
  return html`
    <section class="card">
      ${title && html`
        <header>
          <h2>${title}</h2><span class="muted">${note}</span><div class="actions">${actions}</div>
        </header>`}
      ${children}
    </section>`;
}

/** Show headline numbers, given as [label, value, note]. */
export function Stats({ items }) {
  return html`
    <dl class="stats">
      ${items.map(([label, value, note]) => html`
        <div><dt>${label}</dt><dd>${value} <small>${note}</small></dd></div>`)}
    </dl>`;
}

/** Show [label, value] pairs. */
export function Facts({ items }) {
  return html`
    <dl class="facts">
      ${items.map(([label, value]) => html`<dt>${label}</dt><dd>${value ?? NONE}</dd>`)}
    </dl>`;
}

/** Show the fields of a JSON object under their API names. */
export function Fields({ of }) {
  const text = (value) => (typeof value === "string" ? value : stringify(value));
  const items = Object.entries(of).map(([name, value]) => [name, html`<code>${text(value)}</code>`]);
  return html`<${Facts} items=${items} />`;
}

/** Link to `tabs`, given as [id, label, View], and render the selected view with `props`. */
export function Tabs({ base, tabs, selected, ...props }) {
  const available = tabs.filter(Boolean);
  const [current, , View] = available.find(([id]) => id === selected) ?? available[0];
  return html`
    <nav class="tabs" aria-label="Tabs">
      ${available.map(([id, label]) => html`
        <a href="${base}/${id}" aria-current=${id === current ? "page" : null}>${label}</a>`)}
    </nav>
    <${View} ...${props} />`;
}
