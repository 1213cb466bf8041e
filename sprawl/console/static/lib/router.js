// Routes have the form #/section/name/tab?query, so that every view has a URL.
import { useLayoutEffect, useState } from "./preact.js";

/** Encode the parameters that have a value, with a leading "?" if there are any. */
export function queryString(query) {
  const pairs = Object.entries(query)
    .filter(([, value]) => (value ?? "") !== "")
    .map((pair) => pair.map(encodeURIComponent).join("="));
  return pairs.length ? `?${pairs.join("&")}` : "";
}

export const link = (...parts) => `#/${parts.filter(Boolean).map(encodeURIComponent).join("/")}`;
export const withQuery = (query) => location.hash.split("?")[0] + queryString(query);
export const navigate = (href) => location.assign(href);

function currentRoute() {
  const [path, ...search] = location.hash.replace(/^#\/?/, "").split("?");
  const query = Object.fromEntries(new URLSearchParams(search.join("?")));
  try {
    const [section, name = "", tab = ""] = path.split("/").map(decodeURIComponent);
    return { section, name, tab, query };
  } catch {
    return { section: path, name: "", tab: "", query };
  }
}

export function useRoute() {
  const [route, setRoute] = useState(currentRoute);
  useLayoutEffect(() => {
    const update = () => setRoute(currentRoute());
    addEventListener("hashchange", update);
    return () => removeEventListener("hashchange", update);
  }, []);
  return route;
}
