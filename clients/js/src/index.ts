/// <reference lib="es2022.error" preserve="true" />
/**
 * The package `sprawl-client` has an ES module build for `import`, and a CommonJS build for `require`
 * and Jest. Its types work with TypeScript's `node10`, `node16`, `nodenext` and `bundler` resolution.
 *
 * It needs Node.js 26, or a browser that has `Uint8Array.fromBase64`: Chrome 140, Firefox 133, Safari
 * 18.2 or later. Without a bundler, serve the package's `dist/` directory and import `index.js`.
 */
// Node.js loads `node.ts` instead, which extends these exports.
export { Client } from "./client.js";
export type { Cancellation, ClientOptions, Effect, Promotion } from "./client.js";
export { SprawlError } from "./errors.js";
export type { Problem } from "./errors.js";
export type { Job } from "./job.js";
export type {
  BatchJob,
  JobBatch,
  JobBatches,
  JobBatchState,
  JobBatchStatus,
  JobBatchSummary,
  MemberCounts,
  NestedJobBatch,
} from "./job-batches.js";
export type { FailureHook } from "./final-failure.js";
export type { Attempt, Delivery, Explanation, JobScope, JobStatus, TimelineEntry, TimelinePage, WaitOptions } from "./job-status.js";
export type { OutputEvent, OutputOptions, OutputUrlOptions, SignalOptions, SignalReceipt } from "./job-steps.js";
export type { KeyOverride, KeySettings } from "./key-overrides.js";
export type { JobInfo, JobState, WorkerInfo, WorkerList } from "./listings.js";
export type { Message } from "./message.js";
export type { Producer, ProducerOptions } from "./producer.js";
export type { MessageOptions, Outgoing, Publishable, PublishOptions, Receipt } from "./publisher.js";
export type { Reader, ReadOptions } from "./reader.js";
export type { StopReason } from "./stopping.js";
export type { ScheduleInfo, ScheduleRun } from "./schedules.js";
export type { SubscriptionSettings } from "./settings.js";
export { App } from "./tasks/app.js";
export type { AppOptions, TaskWorkerOptions } from "./tasks/app.js";
export { InvalidArguments } from "./tasks/arguments.js";
export type { AsJson, Schema } from "./tasks/arguments.js";
export type { RunningJob } from "./tasks/context.js";
export type { DeclareOptions, TaskFunction, TaskOptions } from "./tasks/definition.js";
export { ChildFailed, PermanentFailure, RetryAfter, SignalTimeout, StepError } from "./tasks/errors.js";
export type { Cursor, WaitForOptions } from "./tasks/steps/api.js";
export type { EnqueueOptions, JobHandle, Task, TaskCall } from "./tasks/task.js";
export type { Token } from "./token.js";
export type { Transaction, TransactionOptions } from "./transaction.js";
export type { BinaryHttpRequest, HttpRequest, HttpResponse, Transport } from "./transport.js";
export type { Handler, Worker, WorkerOptions } from "./worker.js";
