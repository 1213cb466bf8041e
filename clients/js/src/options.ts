export const CLIENT_OPTIONS = ["token", "timeoutMs", "transport", "encryption"];

const TYPO_DISTANCE_MAX = 2;

/** Throws unless `options` is an object that sets only the `known` options of `method`. */
export function checkOptions(method: string, options: unknown, known: readonly string[]): void {
  if (!isObject(options)) throw new TypeError(`${method} options must be an object, not ${typeName(options)}`);
  const name = Object.keys(options).find((one) => !known.includes(one) && options[one] !== undefined);
  if (name === undefined) return;
  const nearest = nearestName(name, known);
  const advice = nearest === undefined ? `use ${known.join(", ")}` : `did you mean "${nearest}"?`;
  throw new TypeError(`unknown ${method} option "${name}"; ${advice}`);
}

/** Returns the known name that `name` misspells, or that differs from it in a suffix such as a unit. */
function nearestName(name: string, known: readonly string[]): string | undefined {
  const given = name.replaceAll("_", "").toLowerCase();
  const distance = (one: string) => editDistance(given, one.toLowerCase());
  const isTypo = (one: string) => distance(one) <= Math.min(TYPO_DISTANCE_MAX, one.length / 2);
  const hasSameStem = (one: string) => one.toLowerCase().startsWith(given) || name.startsWith(one.replace(/Ms$/, ""));
  return known.filter((one) => isTypo(one) || hasSameStem(one)).sort((a, b) => distance(a) - distance(b))[0];
}

/** Returns the Levenshtein distance. */
function editDistance(a: string, b: string): number {
  let previous = Array.from({ length: b.length + 1 }, (_, index) => index);
  for (let i = 0; i < a.length; i++) {
    const row = [i + 1];
    for (let j = 0; j < b.length; j++) {
      row.push(Math.min(row[j]! + 1, previous[j + 1]! + 1, previous[j]! + Number(a[i] !== b[j])));
    }
    previous = row;
  }
  return previous[b.length]!;
}

export function isObject(value: unknown): value is Record<string, unknown> {
  return typeof value === "object" && value !== null && !Array.isArray(value);
}

/** Throws unless an optional value is one of `choices`. */
export function checkChoice(name: string, value: unknown, choices: readonly unknown[]): void {
  if (value === undefined || choices.includes(value)) return;
  throw new TypeError(`${name} must be ${choices.map((one) => JSON.stringify(one)).join(" or ")}`);
}

/** Throws unless a value is a function or falsy, as from `isVerbose && log`. */
export function checkCallback(name: string, value: unknown): void {
  if (!value || typeof value === "function") return;
  throw new TypeError(`${name} must be a function, not ${typeName(value)}`);
}

/** Converts a `Map` or `Headers`, whose entries JSON and the spread syntax would omit. */
export function headersToObject<T>(headers: T): T {
  if (headers === undefined || !["Map", "Headers"].includes(typeName(headers))) return headers;
  return Object.fromEntries(headers as Iterable<[string, unknown]>) as T;
}

/** Returns a value's built-in type, such as `Map`. Unlike `instanceof`, it works across realms. */
export function typeName(value: unknown): string {
  return Object.prototype.toString.call(value).slice(8, -1);
}

/** Spells a start position that is a date or time as `time:TIME`, and leaves others unchanged. */
export function canonicalPosition(position: string): string {
  return typeof position === "string" ? position.replace(/^(?:@|time:)?(?=\d{4}-\d\d-\d\d)/i, "time:") : position;
}
