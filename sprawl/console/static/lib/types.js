// @ts-check
// The shapes of API responses and of shared values, as far as the type-checked files use them.

/**
 * @typedef {Error & {status?: number, isTransient?: boolean, problem?: {code?: string, location?: string}}} RequestError
 * @typedef {Record<string, string | undefined>} Query The parameters of the current route.
 * @typedef {number | bigint} Offset
 * @typedef {[name: string, value: string | {base64: string} | null]} Header
 * @typedef {{authorized_operations?: string[]}} Authorized
 *
 * @typedef {object} Topic
 * @property {string} name
 * @property {string} topic_id
 * @property {string} created
 * @property {Record<string, unknown>} config
 * @property {{partition: number, low_offset: Offset, high_offset: Offset, last_stable_offset?: Offset}[]} partitions
 * @property {number} messages
 * @property {string} [incomplete] Why the offsets may be out of date.
 *
 * @typedef {object} Message
 * @property {number} partition
 * @property {Offset} offset
 * @property {string} timestamp
 * @property {string | null} [key]
 * @property {string} [key_base64]
 * @property {Record<string, Header[1]>} [headers]
 * @property {Header[]} [header_list] Present if a name repeats or a value is null.
 * @property {string} [payload]
 * @property {string} [base64]
 *
 * @typedef {{partition: number, from: Offset, to: Offset, reason: string}} Gap
 * @typedef {{name: string, config: Record<string, unknown>}} Subscription
 * @typedef {{node_id: string, url: string, liveness: string}} Member
 */

/**
 * @typedef {object} Attempt
 * @property {number | null} attempt
 * @property {string} outcome
 * @property {string | null} worker
 * @property {string | null} started
 * @property {string} ended
 * @property {string | null} error
 * @property {boolean} redriven
 *
 * @typedef {{json?: unknown, base64?: string, encrypted?: string, error?: {type: string, message: string}}} JobResult
 *
 * @typedef {object} StepEntry
 * @property {number} sequence
 * @property {"step" | "cursor" | "wait" | "received" | "elapsed" | "signal"} kind
 * @property {string} name
 * @property {string} at
 * @property {number} [attempt]
 * @property {string} [signal]
 * @property {string} [until]
 * @property {string} [job_batch]
 *
 * @typedef {{entries: StepEntry[], next_after: number | null}} TimelinePage
 *
 * @typedef {object} JobStatus
 * @property {string} id
 * @property {string | null} publisher_id
 * @property {string | null} task
 * @property {string | null} topic Null for a job batch that has no final job.
 * @property {{id: string}} [batch] Present if the ID is that of a job batch.
 * @property {string | null} key
 * @property {string} published
 * @property {string | null} subscription
 * @property {string} state
 * @property {string} reason
 * @property {boolean} has_history
 * @property {boolean} redacted
 * @property {number | null} attempts
 * @property {string | null} error
 * @property {string | null} until
 * @property {string | null} leased_at
 * @property {string | null} blocked_by
 * @property {boolean} stopping
 * @property {unknown} progress
 * @property {string | null} progress_at
 * @property {Attempt[]} history
 * @property {JobResult | null} result
 * @property {{progress?: string, result?: string}} sources JSON values as the worker has written them.
 * @property {boolean} final
 * @property {TimelinePage} [timeline]
 */

/**
 * @template T
 * @typedef {{data?: T, error?: RequestError, reload: () => void}} Resource The result of `useResource`.
 */

/**
 * @template T
 * @typedef {{items: T[], next?: string | null, incomplete?: string}} Page
 */

/**
 * @template T
 * @typedef {{items: T[], isComplete: boolean}} Findings The problems that a check has found, and whether it covered everything.
 */

export {};
