// @ts-check
// Extracts JSON values as text. Parsing and encoding one would turn 1.0 into 1, and round long numbers.

const STRUCTURE = /"[^"\\]*(?:\\.[^"\\]*)*"|[{}[\],:]/g;

/**
 * Return the source text of one field of a JSON object.
 * @param {string} text
 * @param {string} name
 * @returns {string | undefined}
 */
export function sourceOfField(text, name) {
  let [depth, previous, start] = [0, "", 0];
  for (const { 0: token, index } of text.matchAll(STRUCTURE)) {
    if (depth === 1 && start && (token === "," || token === "}")) return text.slice(start, index);
    if (depth === 1 && token === ":" && previous === JSON.stringify(name)) start = index + 1;
    if (token === "{" || token === "[") depth++;
    if (token === "}" || token === "]") depth--;
    previous = token;
  }
  return undefined;
}
