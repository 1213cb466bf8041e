/** Encodes and validates the arguments of a task. */
import { describeError } from "../errors.js";
import { isObject, typeName } from "../options.js";
import { encodeJson } from "../publisher.js";

/** A validator that implements version 1 of Standard Schema, as those of Zod, Valibot and ArkType do. */
export interface Schema<Input = unknown, Output = Input> {
  readonly "~standard": {
    readonly validate: (value: unknown) => Validation<Output> | Promise<Validation<Output>>;
    readonly types?: { readonly input: Input; readonly output: Output } | undefined;
  };
}

type Validation<Output> = { readonly value: Output; readonly issues?: undefined } | { readonly issues: readonly Issue[] };

interface Issue {
  readonly message: string;
  readonly path?: readonly (PropertyKey | { readonly key: PropertyKey })[] | undefined;
}

/** The type of a value after it was sent as JSON. A `Date` becomes a string. */
export type AsJson<T> = T extends { toJSON(): infer Json }
  ? Json
  : T extends readonly [unknown, ...unknown[]]
    ? { [Index in keyof T]: AsJson<T[Index]> }
    : T extends readonly (infer Item)[]
      ? AsJson<Item>[]
      : T extends object
        ? { [Name in keyof T]: AsJson<T[Name]> }
        : T;

/** The result of a job or a step whose function returns `Returned`. */
export type ResultOf<Returned> = Returned extends void ? null : Returned extends Uint8Array ? string : AsJson<Returned>;

/** The arguments of a task are not a JSON object, or its schema rejects them. The message names the field. */
export class InvalidArguments extends TypeError {
  override name = "InvalidArguments";
}

/** Returns the payload of a call. */
export function encodeArguments(task: string, args: unknown): string {
  try {
    return encodeJson(args, "$");
  } catch (error) {
    throw new InvalidArguments(`${task}: ${describeError(error).message}`);
  }
}

/** Returns the value that a task's function gets for a payload. */
export async function decodeArguments(task: string, schema: Schema | undefined, payload: string): Promise<unknown> {
  let args: unknown;
  try {
    args = JSON.parse(payload);
  } catch (error) {
    throw new InvalidArguments(`${task}: the payload is not JSON: ${describeError(error).message}`);
  }
  if (!isObject(args)) throw new InvalidArguments(`${task}: the arguments must be an object, not ${typeName(args)}`);
  if (!schema) return args;
  const validation = await schema["~standard"].validate(args);
  if (!validation.issues) return validation.value;
  throw new InvalidArguments(`${task}: ${validation.issues.map(describeIssue).join("; ")}`);
}

function describeIssue({ message, path = [] }: Issue): string {
  const keys = Array.from(path, (step) => (typeof step === "object" ? step.key : step));
  const place = keys.map((key) => (typeof key === "number" ? `[${key}]` : `.${String(key)}`)).join("");
  return place ? `${message} - at \`$${place}\`` : message;
}
