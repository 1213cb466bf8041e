// Compiled by test_javascript_tasks.py. tsc fails if it accepts a line that is marked as an error.
import { App } from "sprawl-client";
import type { ChildFailed, Schema } from "sprawl-client";

type Equal<A, B> = (<T>() => T extends A ? 1 : 2) extends <T>() => T extends B ? 1 : 2 ? true : false;
type ResultOf<Job> = Job extends Promise<{ result(): Promise<infer Result> }> ? Result : never;
declare function resultOf<Job>(job: Job): { is<Expected>(proof: Equal<ResultOf<Job>, Expected>): void };

interface Order {
  id: number;
  lines: { sku: string; size?: [number, number] }[];
}
type Json = string | number | boolean | null | Json[] | { [name: string]: Json };

const app = new App("shop");
const add = app.task("add", ({ a, b = 1 }: { a: number; b?: number }) => a + b);
const ship = app.task({ name: "ship", maxAttempts: 3 }, async (order: Order, job) => ({ at: new Date(), attempt: job.attempt }));
const clean = app.task("clean", async () => {});
const store = app.task("store", (args: { value: Json }) => args.value !== null);
const remind = app.task("remind", ({ due }: { due: Date }) => due.getTime());
declare const schema: Schema<{ due: string }, { due: Date }>;
const parsed = app.task({ name: "parsed", schema }, ({ due }) => due.getTime());
const render = app.declare<{ text: string }, { pages: number }>("render");

resultOf(add.enqueue({ a: 1 })).is<number>(true);
resultOf(add.options({ id: "x", delayMs: 5 }).enqueue({ a: 1, b: 2 })).is<number>(true);
resultOf(ship.enqueue({ id: 1, lines: [{ sku: "a", size: [1, 2] }] })).is<{ at: string; attempt: number }>(true);
resultOf(clean.enqueue()).is<null>(true);
resultOf(store.enqueue({ value: [{ a: [null] }] })).is<boolean>(true);
resultOf(parsed.enqueue({ due: "2030-01-31" })).is<number>(true);
resultOf(render.enqueue({ text: "a" })).is<{ pages: number }>(true);

// @ts-expect-error the result has another type
resultOf(add.enqueue({ a: 1 })).is<string>(true);
// @ts-expect-error wrong type
add.enqueue({ a: "1" });
// @ts-expect-error wrong type after options
add.options({ key: "acme" }).enqueue({ a: "1" });
// @ts-expect-error missing field
add.enqueue({ b: 1 });
// @ts-expect-error misspelled field
add.enqueue({ a: 1, c: 2 });
// @ts-expect-error no arguments
add.enqueue();
// @ts-expect-error wrong nested type
ship.enqueue({ id: 1, lines: [{ sku: "a", size: [1] }] });
// @ts-expect-error it takes no arguments
clean.enqueue({ all: true });
// @ts-expect-error the function would get a string
remind.enqueue({ due: new Date() });
// @ts-expect-error the schema's input is a string
parsed.enqueue({ due: 5 });
// @ts-expect-error the function does not fit the schema's output
app.task({ name: "mismatch", schema }, ({ due }: { due: string }) => due);
// @ts-expect-error wrong type for a declared task
render.enqueue({ text: 5 });
// @ts-expect-error the arguments are not an object
app.task("scalar", (count: number) => count);
// @ts-expect-error unknown option
add.options({ delay: 5 });

declare function typeOf<Value>(value: Value): { is<Expected>(proof: Equal<Value, Expected>): void };
declare function charge(cents: number, note?: string): Promise<{ at: Date }>;

app.task("steps", async (_: object, job) => {
  typeOf(await job.step("charge", charge, 5)).is<{ at: string }>(true);
  typeOf(await job.step("nothing", () => {})).is<null>(true);
  typeOf(await job.waitFor("due", { schema, timeoutMs: 5 })).is<{ due: Date }>(true);
  typeOf(await job.waitFor("any")).is<unknown>(true);
  typeOf(await job.run("add", add.call({ a: 1 }))).is<number>(true);
  typeOf(await job.gather("pair", [add.call({ a: 1 }), clean.call()])).is<[number, null]>(true);
  const calls = [1, 2].map((a) => add.call({ a }));
  typeOf(await job.gather("all", calls)).is<number[]>(true);
  typeOf(await job.gather("some", calls, { returnFailures: true })).is<(number | ChildFailed)[]>(true);
  const page = await job.cursor("page", 0);
  await page.save(page.value + 1);

  // @ts-expect-error wrong argument of a step
  await job.step("charge", charge, "5");
  // @ts-expect-error missing argument of a step
  await job.step("charge", charge);
  // @ts-expect-error the work has already started
  await job.step("charge", charge(5));
  // @ts-expect-error wrong argument of a child
  await job.run("add", add.call({ a: "1" }));
  // @ts-expect-error not a call
  await job.gather("add", [add.enqueue({ a: 1 })]);
  // @ts-expect-error wrong type for the cursor
  await page.save("2");
  // @ts-expect-error unknown option
  await job.waitFor("due", { timeout: 5 });
});

(await add.enqueue({ a: 1 })).signal("due", { due: "2030-01-31" }, { id: "click-1" });
