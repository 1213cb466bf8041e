/** Throws unless `options` is an object that sets only the `known` options of `method`. */
export function checkOptions(method: string, options: unknown, known: readonly string[]): void {
  const type = typeName(options);
  if (type !== "Object") throw new TypeError(`${method} options must be an object, not ${type}`);
  for (const [name, value] of Object.entries(options as object)) {
    if (value !== undefined && !known.includes(name)) {
      throw new TypeError(`unknown ${method} option "${name}"; use ${known.join(", ")}`);
    }
  }
}

/** Throws unless an optional value is one of `choices`. */
export function checkChoice(name: string, value: unknown, choices: readonly unknown[]): void {
  if (value === undefined || choices.includes(value)) return;
  throw new TypeError(`${name} must be ${choices.join(" or ")}, not ${JSON.stringify(value)}`);
}

/** Throws unless an optional value is a function. */
export function checkCallback(name: string, value: unknown): void {
  if (value === undefined || typeof value === "function") return;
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
