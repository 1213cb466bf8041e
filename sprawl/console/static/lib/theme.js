// The theme follows the system until the user chooses one.
import { useEvent, useState } from "./preact.js";

const KEY = "sprawl.theme";
const system = matchMedia("(prefers-color-scheme: dark)");
const current = () => localStorage.getItem(KEY) ?? (system.matches ? "dark" : "light");

function apply() {
  document.documentElement.dataset.theme = current();
  dispatchEvent(new Event("sprawl:theme"));
}

export function toggleTheme() {
  localStorage.setItem(KEY, current() === "dark" ? "light" : "dark");
  apply();
}

export function useTheme() {
  const [theme, setTheme] = useState(current);
  useEvent("sprawl:theme", () => setTheme(current()));
  return theme;
}

system.addEventListener("change", apply);
apply();
