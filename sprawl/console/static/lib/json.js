// JSON handling that never rounds a number.

export const supportsExactIntegers = "rawJSON" in JSON;

const TOKEN = /"[^"\\]*(?:\\.[^"\\]*)*"|\{\s*\}|\[\s*\]|[{}[\],:]|[^\s{}[\],:]+/g;
const INDENT_LEVELS_MAX = 40;

/** Parse a response. Integers beyond 2^53 become BigInt. */
export function parse(text) {
  if (!/\d{16}/.test(text)) return JSON.parse(text);
  return JSON.parse(text, (_, value, context) => {
    const isRounded = typeof value === "number" && !Number.isSafeInteger(value);
    return isRounded && /^-?\d+$/.test(context?.source) ? BigInt(context.source) : value;
  });
}

/** Encode a value that may contain BigInt. */
export function stringify(value) {
  return JSON.stringify(value, (_, item) => {
    if (typeof item !== "bigint") return item;
    return Number.isSafeInteger(Number(item)) ? Number(item) : JSON.rawJSON(String(item));
  });
}

/** Return the reason why `text` is not JSON, or null if it is. */
export function syntaxError(text) {
  try {
    JSON.parse(text);
    return null;
  } catch (error) {
    return error.message;
  }
}

/** Indent valid JSON as [kind, text] pairs. Only whitespace changes. */
export function highlight(text) {
  let depth = 0;
  const newline = (change) => "\n" + "  ".repeat(Math.min((depth += change), INDENT_LEVELS_MAX));
  return text.match(TOKEN).map((token, index, tokens) => {
    if (token === "{" || token === "[") return ["", token + newline(1)];
    if (token === "}" || token === "]") return ["", newline(-1) + token];
    if (token === ",") return ["", token + newline(0)];
    if (token === ":") return ["", ": "];
    if (token[0] === '"') return [tokens[index + 1] === ":" ? "name" : "string", token];
    return ["literal", token];
  });
}
